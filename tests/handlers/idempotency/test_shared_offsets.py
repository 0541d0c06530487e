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


async def test_uncompared_rows_that_differ_are_refused_without_their_data(service):
    with pytest.raises(KeyReusedError, match=f"orders/0/0.*{ONE_OBJECT}") as raised:
        await done(sink(service, same=())([item(0, f"secret {row}") for row in range(3)]))
    assert "secret" not in str(raised.value)
    assert service.runs == 0


@pytest.mark.parametrize("options", [{}, {"same": ()}])
async def test_rows_that_cannot_be_compared_are_refused_too(service, options):
    with pytest.raises(KeyReusedError, match=f"may differ.*{ONE_OBJECT}.*without `==`"):
        await done(sink(service, **options)([item(0, Opaque()), item(0, Opaque())]))
    assert service.runs == 0


@pytest.mark.parametrize("options", [{}, {"same": ()}])
async def test_a_poll_that_goes_back_causes_only_one_warning(service, caplog, options):
    store = sink(service, **options)
    for start in (0, 3):
        await done(store([item(start + offset, Opaque()) for offset in (0, 1, 0, 1, 2)]))

    assert service.stored("offset", "c") == [0, 1, 2, 3, 4, 5]
    (warning,) = caplog.messages
    assert "orders/0/0" in warning
    assert ONE_OBJECT in warning
    assert "secret" not in warning


async def test_a_message_that_was_polled_twice_causes_no_warning(service, caplog):
    @service.once(None, same=())
    async def store(items):
        for each in items:
            await done(service.db.c.insert_one({"n": each.value.pop("n")}))

    await done(store([item(0, {"n": 7, "weight": float("nan")}) for _ in range(2)]))
    assert service.stored("n", "c") == [7]
    assert caplog.messages == []
