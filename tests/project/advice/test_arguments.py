"""The advice about a handler's arguments keeps the data exact."""

from types import SimpleNamespace

import pytest

from saferetry.errors import ConfigurationError, KeyReusedError, TransactionUsageError
from saferetry.testing import make_message
from tests.support.driving import done
from tests.support.handlers import HandlerError


class Table:
    def __init__(self, *rows):
        self.rows = list(rows)


async def test_the_data_of_an_object_reveals_new_work_under_a_used_key(service):
    @service.once()
    async def load(key, rows):
        await done(service.db.c.insert_many({"row": row} for row in rows))

    first, second = Table(1, 2), Table(3, 4)
    with pytest.raises(ConfigurationError, match=r"call\. Pass its data as plain values"):
        await done(load("job-1", first))
    await done(load("job-1", first.rows))
    with pytest.raises(KeyReusedError, match="If this is new work, give it its own ID"):
        await done(load("job-1", second.rows))

    for _ in range(2):
        await done(load("job-1", first.rows))
        await done(load("job-2", second.rows))
    assert service.stored("row") == [1, 2, 3, 4]


async def test_same_accepts_the_repeats_of_future_keys(service, redeploy):
    async def refund(key, cents, received_at):
        await done(service.db.c.insert_one({"cents": cents}))

    handler = service.once()(refund)
    await done(handler("refund-1", 10, "12:00"))
    with pytest.raises(KeyReusedError, match="it is done: for future keys, list every parameter"):
        await done(handler("refund-1", 10, "12:01"))

    redeploy()
    handler = service.once(same=("cents",))(refund)
    await done(handler("refund-2", 20, "12:02"))
    await done(handler("refund-2", 20, "12:03"))
    for key, cents in (("refund-1", 10), ("refund-2", 30)):
        with pytest.raises(KeyReusedError):
            await done(handler(key, cents, "12:04"))
    assert service.stored("cents") == [10, 20]


async def test_a_message_to_which_the_deserializer_adds_the_time_is_done(service, redeploy):
    def received(offset, time):
        value = {"received_at": time}
        return SimpleNamespace(
            topic="orders", partition=0, offset=offset, key=None, value=value, timestamp=1
        )

    async def store(message):
        await done(service.db.c.insert_one({"offset": message.offset}))

    handler = service.once(None)(store)
    await done(handler(received(0, "12:00")))
    with pytest.raises(KeyReusedError, match=r"skip it alone, and pass same=\(\)") as caught:
        await done(handler(received(0, "12:01")))
    assert "name=" not in str(caught.value)

    redeploy()
    handler = service.once(None, same=())(store)
    await done(handler(received(1, "12:02")))
    await done(handler(received(1, "12:03")))
    assert service.stored("offset") == [0, 1]


async def test_two_lists_of_messages_are_passed_as_one(service):
    @service.once(None)
    async def store(messages, others=()):
        documents = [{"offset": each.offset()} for each in (*messages, *others)]
        await done(service.db.c.insert_many(documents))

    messages = [make_message(offset=offset) for offset in range(3)]
    with pytest.raises(ConfigurationError, match=r"pass them as one list$"):
        await done(store(messages[:1], messages[1:2]))

    await done(store(messages[:2]))
    await done(store(messages))
    assert service.stored("offset") == [0, 1, 2]


async def test_a_total_is_computed_inside_the_handler(service):
    async def give_up(failure):
        await done(service.db.failures.insert_one({}))

    async def add(messages, total=None):
        if any(each.value() == b"invalid" for each in messages):
            raise HandlerError
        update = {"$inc": {"count": total or len(messages)}}
        await done(service.db.c.update_one({"_id": 1}, update, upsert=True))

    on_failure = service.api.function(give_up)
    handler = service.once(None, same=("messages",), on_failure=on_failure)(add)
    messages = [make_message(value) for value in ("a", "b", "c", "invalid")]
    with pytest.raises(HandlerError, match="obtain it inside the function") as caught:
        await done(handler(messages, total=4))
    assert "same=" not in str(caught.value.__notes__)

    for _ in range(2):
        await done(handler(messages))
    assert service.stored("count") == [3]
    assert len(service.stored(collection="failures")) == 1


async def test_a_generator_is_read_before_the_call(service):
    failures = []

    @service.once(same=(), retry_on=HandlerError)
    async def load(key, job):
        await done(service.db.c.insert_many({"row": row} for row in job["rows"]))
        if failures:
            raise failures.pop()

    def read_rows():
        yield from range(3)

    failures.append(HandlerError())
    with pytest.raises(TransactionUsageError, match="Read that input before the call") as caught:
        await done(load("job-1", {"rows": read_rows()}))
    assert "global" not in str(caught.value)

    failures.append(HandlerError())
    for _ in range(2):
        await done(load("job-1", {"rows": list(read_rows())}))
    assert service.stored("row") == [0, 1, 2]
