"""Several items at one offset, as when a stream processor splits each message into rows."""

from types import SimpleNamespace

import pytest

from saferetry.errors import KeyReusedError
from tests.support.driving import done

ONE_OBJECT = "pass one object for each offset"


class Opaque:
    """A row that can be neither compared nor encoded."""

    __slots__ = ()

    def __eq__(self, other):
        raise ValueError("secret")

    __hash__ = None

    def __reduce_ex__(self, protocol):
        raise TypeError("secret")


def item(offset, value, timestamp=1):
    return SimpleNamespace(
        topic="orders", partition=0, offset=offset, key=b"secret", value=value, timestamp=timestamp
    )


def sink(service, **options):
    @service.once(None, **options)
    async def store(items):
        await done(service.db.c.insert_many([{"offset": each.offset} for each in items]))

    return store


@pytest.mark.parametrize(
    ("timestamp", "other_cause", "ruled_out"),
    [(1, "deserializer", "cluster"), (2, "cluster", "deserializer")],
)
async def test_the_error_first_asks_for_one_object(service, timestamp, other_cause, ruled_out):
    with pytest.raises(KeyReusedError, match=f"{ONE_OBJECT}.*{other_cause}") as raised:
        await done(sink(service)([item(0, "a"), item(0, "b", timestamp)]))
    assert ruled_out not in str(raised.value)


async def test_rows_that_are_passed_singly_get_that_advice_before_any_other(service):
    store = sink(service)
    await done(store([item(0, "a")]))
    with pytest.raises(KeyReusedError, match=rf"{ONE_OBJECT}.*same=\(\)"):
        await done(store([item(0, "b")]))


async def test_uncompared_rows_that_differ_cause_one_warning_without_their_data(service, caplog):
    store = sink(service, same=())
    for offset in (0, 1):
        await done(store([item(offset, f"secret {row}") for row in range(3)]))

    assert service.stored("offset", "c") == [0, 1]
    (warning,) = caplog.messages
    assert "orders/0/0" in warning
    assert ONE_OBJECT in warning
    assert "secret" not in warning


@pytest.mark.parametrize("options", [{}, {"same": ()}])
async def test_rows_that_cannot_be_compared_cause_the_warning_too(service, caplog, options):
    await done(sink(service, **options)([item(0, Opaque()), item(0, Opaque())]))
    assert service.stored("offset", "c") == [0]
    assert caplog.text.count(ONE_OBJECT) == 1


async def test_a_message_that_was_polled_twice_causes_no_warning(service, caplog):
    @service.once(None, same=())
    async def store(items):
        for each in items:
            await done(service.db.c.insert_one({"n": each.value.pop("n")}))

    await done(store([item(0, {"n": 7, "weight": float("nan")}) for _ in range(2)]))
    assert service.stored("n", "c") == [7]
    assert caplog.messages == []
