"""`max_attempts` ends `retry_on`, and counts only the message's own failures."""

import pytest
from pymongo.errors import AutoReconnect

from saferetry import App
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue, LetterFilter
from saferetry._worker.registry import registry_of
from saferetry.errors import ConfigurationError
from saferetry.testing import feed_async
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.service import whole_batches

__all__ = ["whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")

LIMITED = {"retry_on": TimeoutError, "max_attempts": 3}


def add_handler(service, errors, **options):
    """Register a handler that raises the next of `errors[value]`; return each call's values."""
    calls = []

    async def handle(argument):
        messages = argument if isinstance(argument, list) else [argument]
        calls.append([message.value().decode() for message in messages])
        for value in calls[-1]:
            if errors.get(value):
                raise errors[value].pop(0)
            await service.insert(value)

    service.app.topic("orders", **options)(service.api.function(handle))
    return calls


@pytest.mark.parametrize(
    "form",
    [
        {},
        {"max_batch_size": 10},
        {"max_batch_size": 10, "buffer_writes": True},
        {"batch": True},
        {"transaction": False},
    ],
    ids=str,
)
async def test_last_attempt_makes_a_dead_letter(service, form):
    calls = add_handler(service, {"b": [TimeoutError] * 99}, dead_letters="dead", **LIMITED, **form)
    (letter,) = await feed_async(service.app, "orders", b"a", b"b", b"c")
    assert (letter.message.value(), type(letter.exception)) == (b"b", TimeoutError)
    assert service.stored() == ["a", "c"]
    assert calls.count(["b"]) == 3


@pytest.mark.parametrize("limit", [1, 12])
async def test_on_failure_is_told_of_all_attempts(service, limit):
    attempts = []

    async def give_up(failure):
        attempts.append(failure.attempts)
        await done(service.db.c.insert_one({"_id": "given up"}))

    options = {**LIMITED, "max_attempts": limit, "on_failure": service.api.function(give_up)}
    calls = add_handler(service, {"a": [TimeoutError] * 99}, **options)
    await feed_async(service.app, "orders", b"a")
    assert (len(calls), attempts, service.stored()) == (limit, [limit], ["given up"])


async def test_each_message_has_its_own_attempts(service):
    errors = {value: [TimeoutError] * 2 for value in "ab"}
    add_handler(service, errors, dead_letters="dead", **LIMITED)
    assert await feed_async(service.app, "orders", b"a", b"b") == []
    assert service.stored() == ["a", "b"]


@pytest.mark.parametrize("transaction", [True, False])
async def test_infrastructure_errors_do_not_count_even_if_retry_on_matches(service, transaction):
    wrapped = TimeoutError()
    wrapped.__cause__ = AutoReconnect()
    errors = {"a": [TimeoutError, *[wrapped, AutoReconnect] * 3, TimeoutError]}
    options = {**LIMITED, "retry_on": Exception, "transaction": transaction}
    add_handler(service, errors, dead_letters="dead", **options)
    assert await feed_async(service.app, "orders", b"a") == []
    assert service.stored() == ["a"]


def test_consumer_sends_the_letter_and_a_redrive_makes_one_attempt(shop, monkeypatch):
    shorten_backoff(monkeypatch, 0.0, "PARTITION")
    app = shop.app()
    calls = []

    @app.topic(shop.name, dead_letters=shop.dead, **LIMITED)
    def add(message):
        calls.append(message.offset())
        if len(calls) < 5:
            raise TimeoutError
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.produce(["late"])
    with shop.running(app):
        (letter,) = shop.dead_letters(1)
    assert (calls, dict(letter.headers())["saferetry-error"]) == ([0] * 3, b"TimeoutError")

    registry = registry_of(app)
    kafka = {"bootstrap.servers": shop.kafka.address}
    queue = DeadLetterQueue(app.name, registry.records, registry.topics, kafka)
    entries = list(queue.scan(LetterFilter()))
    assert [list(queue.redrive(entries)) for _ in range(2)] == [[False], [True]]
    assert shop.effects == ["late"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        *(({"max_attempts": bad}, "positive integer") for bad in (0, -1, 2.0, "3", True)),
        ({"retry_on": ()}, "limits retry_on"),
        ({"dead_letters": None}, "needs dead_letters or on_failure"),
    ],
)
def test_unusable_option_is_refused_by_the_decorator(change, expected):
    with pytest.raises(ConfigurationError, match=expected):
        App("shop").topic("orders", **{**LIMITED, "dead_letters": "dead", **change})
