"""A stored argument reaches its own parameter after a deployment, or the call does not run."""

import datetime as dt
import functools
from decimal import Decimal

import pytest

from saferetry import App
from saferetry._error_details import reason_of
from saferetry._worker.outbox.calls.arguments import FIELDS
from saferetry._worker.registry import registry_of
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient, drain
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.worker.outbox.releasing import Account, Currency, Release
from tests.worker.outbox.running import pending, running

ORDER = {"order": 7, "cents": 500}

# The former parameters, the call's arguments, the present parameters, and what those get.
MOVED = [
    ("order, cents", "7, 500", "order, discount=0, cents=0", {**ORDER, "discount": 0}),
    ("source, target", "'a', 'b'", "target, source", {"source": "a", "target": "b"}),
    ("order, cents", "7, cents=500", "cents, order", ORDER),
    ("order, note='', cents=0", "7, cents=500", "cents, order", ORDER),
    ("order, cents", "7, 500", "id, discount=0, cents=0", {"id": 7, "discount": 0, "cents": 500}),
    ("order, cents", "7, 500", "order, *, cents", ORDER),
    ("order, cents", "7, 500", "order, note='', *, cents", {**ORDER, "note": ""}),
    ("order, cents, /", "7, 500", "cents, order, /", ORDER),
    ("order, cents, /", "7, 500", "order, note='', cents=0, /", {**ORDER, "note": ""}),
    ("order, *, cents", "7, cents=500", "order, cents, /", ORDER),
    ("order, cents=0, **more", "7, cents=500", "order, cents=0, /, **more", {**ORDER, "more": {}}),
    ("to, *lines", "7, 1, 2", "to, cc=None, *lines", {"to": 7, "cc": None, "lines": (1, 2)}),
    ("to, cc, *lines", "7, 8, 1", "cc, to, *lines", {"to": 7, "cc": 8, "lines": (1,)}),
    ("to, cc, *lines", "7, 8, 1", "to, *lines, cc", {"to": 7, "cc": 8, "lines": (1,)}),
    (
        "account: Account, amount: Decimal, day, *kinds: Currency",
        "Account(7), Decimal('1.10'), (1, 2), Currency.JPY",
        "day, amount: Decimal, account: Account, *kinds: Currency",
        {"account": Account(7), "amount": Decimal("1.10"), "day": (1, 2), "kinds": (Currency.JPY,)},
    ),
]
IN_PLACE = [
    ("order_id, amount", "7, 500", "order, cents", ORDER),
    ("order_id, amount, /", "7, 500", "order, cents, /", ORDER),
    ("order, amount", "7, 500", "order, cents, note=''", {**ORDER, "note": ""}),
    ("order, cents, note=''", "7, 500", "order, cents", ORDER),
    ("order, cents, /", "7, 500", "order, cents", ORDER),
    ("order, *lines", "7, 1, 2", "order, *lines", {"order": 7, "lines": (1, 2)}),
    ("order, *lines", "7, 1, 2", "id, *items, note=''", {"id": 7, "items": (1, 2), "note": ""}),
    ("*args", "7, 500", "order, cents", ORDER),
    ("order, cents", "7, 500", "*args", {"args": (7, 500)}),
    ("order, **more", "7, cents=500", "order, cents, **more", {**ORDER, "more": {}}),
    ("order, cents", "7, cents=500", "order, **more", {"order": 7, "more": {"cents": 500}}),
    ("id, /, **more", "7, id=8", "id, /, *, n=0, **more", {"id": 7, "n": 0, "more": {"id": 8}}),
    ("", "", "note=''", {"note": ""}),
    ("order: str", "'7'", "order: int", {"order": "7"}),  # a plain value keeps its type
]
# The former parameters, the call's arguments, the present parameters, and the error's reason.
UNMATCHED = [
    ("order, discount, cents=0", "7, 5", "order, cents=0", "takes its argument 'discount'"),
    ("order, cents", "7, 500", "order", "takes its argument 'cents'"),
    ("order, cents", "7, 500", "order, **more", "takes its argument 'cents'"),
    ("order, cents", "7, cents=500", "order, amount=0", "takes its argument 'cents'"),
    ("order, cents", "7, 500", "amount=0, order=0", "takes its argument 'cents'"),
    ("to, cc, *lines", "7, 8, 1", "to, *lines", "takes its argument 'cc'"),
    ("order, *lines", "7, 1", "order", r"takes its argument '\*lines'"),
    ("*lines", "1, 2", "template, *lines", "missing a required argument: 'template'"),
    ("order, cents", "7, 500", "order, cents, note", "missing a required argument: 'note'"),
    ("order, cents=0", "7", "order, cents", "missing a required argument: 'cents'"),
    ("order, **more", "7, cents=500", "cents, **more", "two of its arguments would go to 'cents'"),
    ("**more", "idempotency_key=1", "idempotency_key, **more", "passes idempotency_key"),
]

both_kinds = pytest.mark.parametrize("kind", ["after_commit", "timer"])


def releases(service, kind, *parameters):
    options = {"is_async": service.api.is_async, "app": service.app.name}
    return [Release(service.client, each, kind, **options) for each in parameters]


@pytest.mark.both_runners
@both_kinds
async def test_each_argument_reaches_its_parameter_on_a_server(service, kind):
    for key, (former, arguments, present, expected) in enumerate([*MOVED, *IN_PLACE]):
        old, new = releases(service, kind, former, present)
        await done(old.store(arguments, key))
        await done(new.run())
        assert new.received == [expected], (former, present)


@pytest.mark.parametrize(("former", "arguments", "present", "expected"), [*MOVED, *IN_PLACE])
def test_an_argument_reaches_its_parameter(former, arguments, present, expected):
    client = MockClient()
    Release(client, former).store(arguments)
    new = Release(client, present)
    new.run()
    assert new.received == [expected]


@pytest.mark.parametrize(("former", "arguments", "present", "reason"), UNMATCHED)
def test_a_call_that_does_not_fit_is_kept(former, arguments, present, reason):
    client = MockClient()
    old, new = Release(client, former), Release(client, present)
    old.store(arguments)
    with pytest.raises(StoredValueError, match=reason):
        new.run()
    old.run()
    assert (len(old.received), new.received) == (1, [])


@pytest.mark.both_runners
@both_kinds
async def test_an_old_worker_leaves_a_new_argument_to_a_new_one(service, kind, monkeypatch, caplog):
    shorten_backoff(monkeypatch, 0.01, "AFTER_COMMIT_CALL")
    old, new = releases(service, kind, "order, cents=0", "order, discount=0, cents=0")
    await done(new.store("7, 31337"))
    service.app = old.app
    async with running(service) as until:
        await until(lambda: old.received or pending(service, error="StoredValueError"))
    assert old.received == []
    assert "(order, discount, cents), and does not fit (order, cents)" in caplog.text
    assert ", 31337" not in caplog.text
    service.plain_db.saferetry_outbox.update_many({}, {"$set": {"due": dt.datetime.now(dt.UTC)}})
    await done(new.run())
    assert new.received == [{"order": 7, "discount": 31337, "cents": 0}]


def test_a_keyword_that_may_be_data_is_not_logged():
    client = MockClient()
    Release(client, "**scores").store("**{'ann@example.com': 1}")
    with pytest.raises(StoredValueError, match="ann@") as caught:
        Release(client, "").run()
    assert reason_of(caught.value) is None


def test_the_key_is_passed_beside_moved_arguments():
    client = MockClient()
    Release(client, "order, cents").store("7, 500")
    [stored] = registry_of(App("shop", client)).outbox.collection.find()
    new = Release(client, "cents, order, idempotency_key")
    new.run()
    assert new.received == [{**ORDER, "idempotency_key": stored["id"]}]


def test_a_decorator_still_finds_the_arguments_where_they_were_passed():
    client = MockClient()
    Release(client, "order_id, cents, note").store("7, 500, note='a'")
    app, passed = App("shop", client), []

    def work(order, cents, note, discount=0): ...

    app.after_commit(functools.wraps(work)(lambda *args, **kwargs: passed.append((args, kwargs))))
    drain(app)
    assert passed == [((7, 500), {"note": "a"})]


@pytest.mark.parametrize(
    ("present", "reason"),
    [
        ("cents, account: Account", None),
        ("account: Account, cents, note", "missing a required argument: 'note'"),
        ("account: Currency, cents", "does not fit its annotation"),
    ],
)
def test_a_stored_timer_can_be_tried_without_running_it(present, reason):
    client = MockClient()
    Release(client, "account: Account, cents", "timer").store("Account(7), 500")
    new = Release(client, present, "timer")
    registry = registry_of(new.app)
    [stored] = registry.outbox.collection.find({}, list(FIELDS))
    misfit = registry.functions["timer:work"].arguments.explain_misfit(stored, client)
    assert misfit is None if reason is None else reason in misfit
    assert new.received == []
