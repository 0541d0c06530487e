"""However a library holds, copies or sends a handler, it runs under its key or fails loudly."""

import inspect
import json
import os
import subprocess
import sys
import weakref

import cloudpickle
import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from tests.support import random_name
from tests.support.driving import api, done
from tests.support.service import service

__all__ = ["api", "service"]

BY_VALUE = ("cloudpickle", "joblib's processes", "Dask's processes")
ADVICE = "Define it in an importable module"


def expected_error(route, cell):
    """Return a part of the error that a cell must raise, or None if its handler must run."""
    if route in BY_VALUE and cell.endswith("script"):
        return ADVICE
    if cell == "once, class method, module":
        # Python binds it itself, and these libraries take such a method apart.
        errors = {"cloudpickle": ADVICE, "Dask's processes": ADVICE, "dill": "PicklingError"}
        return errors.get(route)
    if route == "Django's signals" and cell.startswith(("topic", "after_commit")):
        return "TypeError"  # these take neither a `signal` nor a `sender`
    if route == "dill" and cell.endswith("method, script"):
        return "PicklingError"  # dill sends a script's class by value
    if cell.startswith("after_commit"):
        return "TransactionUsageError"  # only the bare function runs outside a handler
    return None


def is_right(outcome, error):
    if error is None:
        return outcome == {"applied": 1, "error": ""}
    return outcome["applied"] == 0 and error in outcome["error"]


@pytest.mark.slow  # starts many processes
def test_every_route_applies_a_key_once_or_raises(mongod, database_name):
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.suites.ecosystem.callables.handlers"],
        env={**os.environ, "MONGODB_URI": mongod.uri.replace("/?", f"/{database_name}?")},
    )
    table = json.loads(output)
    wrong = [
        f"{route}: {cell}: applied {outcome['applied']} times {outcome['error'][-200:]!r}"
        for route, cells in table.items()
        for cell, outcome in cells.items()
        if not is_right(outcome, expected_error(route, cell))
    ]
    assert table.keys() > set(BY_VALUE)
    assert not wrong, "\n".join(wrong)


def test_handler_below_dask_delayed_is_not_sent_bare():
    import dask  # noqa: PLC0415 - slow to import

    @dask.delayed
    @App(random_name("app")).once(key="key")
    def credit(key): ...

    with pytest.raises(ConfigurationError, match=ADVICE):
        cloudpickle.dumps(credit("k"))


def test_method_taken_from_its_class_is_not_sent_bare():
    class Accounts:
        @App(random_name("app")).once(key="key")
        def credit(self, key): ...

    with pytest.raises(ConfigurationError, match=ADVICE):
        cloudpickle.dumps(Accounts.credit)


def test_bare_function_can_still_be_sent():
    @App(random_name("app")).once(key="key")
    def double(key):
        return key * 2

    assert cloudpickle.loads(cloudpickle.dumps(double.__wrapped__))(2) == 4


async def test_weakly_held_method_keeps_its_key_and_its_kind(service):
    class Accounts:
        @service.once()
        async def credit(self, key):
            await done(service.db.c.insert_one({}))

    accounts = Accounts()
    method = weakref.WeakMethod(accounts.credit)()
    await done(method("k"))
    await done(method.__func__(accounts, "k"))
    await done(accounts.credit("k"))
    assert service.runs == 1
    assert method.__func__ is accounts.credit.__func__
    assert inspect.iscoroutinefunction(method) == service.api.is_async
    assert list(inspect.signature(method).parameters) == ["key"]
