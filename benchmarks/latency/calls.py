"""Calls of `@app.once`, beside `with_transaction` with an inbox by hand."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from types import ModuleType
from typing import Any

import pymongo
from pymongo.database import Database
from pymongo.read_concern import ReadConcern

import saferetry
from benchmarks.latency.lab import Lab, Path, Samples, app_in, check, pay
from saferetry._base.steps import Steps, run
from tests.support import CommandLog, Proxy

_WRITE_CONFLICT = 112
# The driver checks a server at most twice a second, so an earlier fault would prolong the next.
_RECOVERY_TIME = 0.5  # seconds

type Body = Callable[[Database, Any], Steps[None]]
type Handler = Callable[[int], Any]


class DeclinedError(Exception):
    """The failure of a handler."""


def handler_of(lab: Lab, library: ModuleType, database: Database, body: Body = pay) -> Handler:
    """Return a function that runs the body once for each key. The body also takes a session."""
    if library is saferetry:
        function = lab.function(lambda _key: body(database, None))
        return app_in(database).once(key="argument", name="pay")(function)

    inbox = database.get_collection("inbox", read_concern=ReadConcern("majority"))

    def attempt(key: int, session: Any) -> Steps[None]:
        yield from body(database, session)
        yield partial(inbox.insert_one, {"_id": key}, session=session)

    def transact(key: int) -> Steps[None]:
        if (yield partial(inbox.find_one, {"_id": key})):
            return
        session = database.client.start_session()
        try:
            yield partial(session.with_transaction, lab.function(partial(attempt, key)))
        finally:
            yield session.end_session

    return lab.function(transact)


def timed(handler: Handler, key: int) -> Steps[float]:
    started = time.perf_counter()
    yield partial(handler, key)
    return time.perf_counter() - started


def first_calls_of_apps(library: ModuleType, lab: Lab) -> Samples:
    while True:
        with lab.database(library) as database:
            seconds = lab.run(timed(handler_of(lab, library, database), 1))
            lab.check_payments(database, 1)
        yield seconds


def first_and_repeated_calls(library: ModuleType, lab: Lab) -> Samples:
    with lab.database(library) as database:
        handler = handler_of(lab, library, database)
        for key in count(1):
            for _ in range(2):
                seconds = lab.run(timed(handler, key))
                lab.check_payments(database, key)
                yield seconds


def failing_calls(library: ModuleType, lab: Lab) -> Samples:
    def decline(database: Database, session: Any) -> Steps[None]:
        yield from pay(database, session)
        raise DeclinedError

    def fail(key: int) -> Steps[None]:
        with suppress(DeclinedError):
            yield partial(handler, key)
            raise RuntimeError("the call did not fail")

    with lab.database(library) as database:
        handler = handler_of(lab, library, database, decline)
        for key in count(1):
            seconds = lab.run(timed(lab.function(fail), key))
            lab.check_payments(database, 0)
            yield seconds


def conflicting_calls(library: ModuleType, lab: Lab) -> Samples:
    """Let a rival change the account between a call's read and its write, outside the time."""
    log = CommandLog()
    rival_seconds = []

    def read_and_pay(database: Database, session: Any) -> Steps[None]:
        yield partial(database.accounts.find_one, session=session)
        if not rival_seconds:
            started = time.perf_counter()
            with saferetry.outside_transaction():
                run(pay(lab.observer[database.name]))
            rival_seconds.append(time.perf_counter() - started)
        yield from pay(database, session)

    with lab.database(library, event_listeners=[log]) as database:
        handler = handler_of(lab, library, database, read_and_pay)
        for key in count(1):
            log.clear()
            seconds = lab.run(timed(handler, key)) - rival_seconds.pop()
            codes = [event.failure.get("code") for event in log.failures]
            check(_WRITE_CONFLICT in codes, "the call met no write conflict")
            lab.check_payments(database, 2 * key)
            yield seconds


def calls_with_lost_replies(library: ModuleType, lab: Lab, *, command: str, times: int) -> Samples:
    """Close the connection after the server has executed a command, instead of replying."""
    with Proxy(lab.primary_port) as proxy, lab.database(library, proxy.uri()) as database:
        handler = handler_of(lab, library, database)
        lab.call(handler, 1)
        for key in count(2):
            time.sleep(_RECOVERY_TIME)
            proxy.arm(command=command, times=times)
            seconds = lab.run(timed(handler, key))
            check(proxy.hits == times, f"{proxy.hits} replies were lost instead of {times}")
            lab.check_payments(database, key)
            yield seconds


def _path(rows: tuple[str, ...], measure: Callable[..., Samples], **options: Any) -> Path:
    return Path(rows, partial(measure, saferetry), partial(measure, pymongo), **options)


PATHS = (
    _path(("call: the first of a new app",), first_calls_of_apps, samples=5),
    _path(("call: first", "call: repeated"), first_and_repeated_calls, samples=20),
    _path(("call: failing",), failing_calls, samples=10),
    _path(("call: conflicting",), conflicting_calls, samples=10),
    _path(
        ("lost reply: to a handler's write",),
        partial(calls_with_lost_replies, command="update", times=1),
        samples=3,
        warms_up=False,
    ),
    _path(
        ("lost reply: to a commit and to its retry",),
        partial(calls_with_lost_replies, command="commitTransaction", times=2),
        samples=3,
        warms_up=False,
    ),
)
