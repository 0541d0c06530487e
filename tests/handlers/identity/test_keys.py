"""Idempotency keys: where they come from and how they are compared."""

import datetime as dt
import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from bson import ObjectId

from saferetry.errors import ConfigurationError, KeyReusedError
from tests.support.driving import done


async def test_redelivery_writes_nothing_even_with_generated_values(service):
    @service.once()
    async def handle(key: str) -> str:
        # Identical writes within one call are not deduplicated.
        for _ in range(2):
            await done(service.db.c.insert_one({"order": 7}))
        await service.insert(ObjectId(), at=dt.datetime.now(dt.UTC), id=str(uuid.uuid4()))
        await done(service.db.lists.update_one({"_id": 1}, {"$push": {"orders": 7}}, upsert=True))
        return f"run {service.runs}"

    assert await done(handle("k")) == "run 1"
    first = list(service.plain_db.c.find())
    for _ in range(3):
        service.connect()
        assert await done(handle("k")) == "run 1"
    assert service.runs == 1
    assert list(service.plain_db.c.find()) == first
    assert [sorted(document) for document in first] == [
        ["_id", "order"],
        ["_id", "order"],
        ["_id", "at", "id"],
    ]
    assert service.stored("orders", "lists") == [[7]]


SAMPLE_UUID = uuid.UUID(int=7)


EQUIVALENT_KEYS = [
    (7, "7", b"7"),
    (SAMPLE_UUID, str(SAMPLE_UUID)),
    (b"\xff", b"\xff"),
    (ObjectId("7" * 24), "7" * 24),
    ("a\0b", b"a\0b"),
]


@pytest.mark.parametrize("keys", EQUIVALENT_KEYS, ids=repr)
async def test_keys_are_compared_as_strings(service, keys):
    @service.once()
    async def handle(key: object) -> None:
        await done(service.db.c.insert_one({}))

    for key in keys:
        await done(handle(key))
    assert len(service.stored()) == 1


async def test_key_function_receives_named_parameters_or_the_first_argument(service):
    def make_handler(key: Callable[..., Any], name: str = "") -> Callable[..., Any]:
        @service.once(key, name=name)
        async def handle(user: str, order: int = 7) -> None:
            await done(service.db.c.insert_one({"order": order}))

        return handle

    keys: list[Callable[..., Any]] = [
        lambda order, user: f"{order} of {user}",
        lambda user: user,
        lambda u: u,
        str,
    ]
    for number, key in enumerate(keys):
        handle = make_handler(key, f"handle {number}")
        await done(handle("ann"))
        await done(handle(user="ann", order=7))
    assert [record["key"] for record in service.stored(collection="saferetry_records")] == [
        "7 of ann",
        "ann",
        "ann",
        "ann",
    ]
    with pytest.raises(ConfigurationError, match=r"'o', which is not a parameter \(user, order\)"):
        make_handler(lambda o, user: f"{o} of {user}")


@dataclass
class AttributeMessage:
    """A message in the style of aiokafka and kafka-python."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes
    timestamp: int


class MethodMessage:
    """A message in the style of confluent-kafka, which cannot be copied."""

    def __init__(self, *parts: Any) -> None:
        self._parts = AttributeMessage(*parts)
        self._lock = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        value = getattr(self._parts, name)
        return lambda: value


@pytest.mark.parametrize(
    "message",
    [
        AttributeMessage,
        MethodMessage,
        lambda *parts: SimpleNamespace(raw_message=MethodMessage(*parts)),
    ],
)
async def test_kafka_message_is_its_own_key_and_a_recreated_topic_is_detected(service, message):
    @service.once(None)
    async def handle(message: object) -> None:
        await done(service.db.c.insert_one({}))

    for offset in (5, 6, 5):
        await done(handle(message("orders", 0, offset, b"k", b"{}", 1)))
    assert service.runs == 2
    with pytest.raises(KeyReusedError):
        await done(handle(message("orders", 0, 5, b"k", b"{}", 2)))


@pytest.mark.parametrize(
    "key",
    [lambda order, tenant="north": f"{tenant}/{order}", lambda x, tenant="north": f"{tenant}/{x}"],
    ids=["by name", "first argument"],
)
async def test_key_function_may_bind_a_value_as_a_default(service, key):
    @service.once(key)
    async def place(order: int) -> None:
        await service.insert(order)

    await done(place(7))
    assert [record["key"] for record in service.records.distinct("_id")] == ["north/7"]


async def test_numpy_integer_gets_our_own_error(service):
    class int64:  # noqa: N801, PLW1641 - it compares as NumPy's does
        def __eq__(self, other):
            raise ValueError("The truth value of an empty array is ambiguous")

    @service.once()
    async def handle(key): ...

    with pytest.raises(TypeError, match=r"an idempotency key must be .* not int64"):
        await done(handle(int64()))
