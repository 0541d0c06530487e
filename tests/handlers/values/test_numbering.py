"""A named tuple or a numbered enum never comes back with another meaning."""

import enum
from typing import NamedTuple

import pytest
from pydantic import create_model

from saferetry import App
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient
from tests.worker.outbox.releasing import Release


def transfer(names):
    kind = NamedTuple("Transfer", [(name, int) for name in names.split()])
    kind.__new__.__defaults__ = (0,) * len(kind._fields)
    kind._field_defaults.update(dict.fromkeys(kind._fields, 0))
    return kind


def currency(names, base=enum.Enum):
    return base("Currency", names)


def as_argument(former, value, present):
    client = MockClient()
    Release(client, "value: Type", names={"Type": former}).store("value", value=value)
    new = Release(client, "value: Type", names={"Type": present})
    new.run()
    return new.received[0]["value"]


def as_result(former, value, present):
    client = MockClient()
    for annotation in (former, present):

        @App("shop", client).once(key="key")
        def pay(key) -> annotation:
            return value

        result = pay(1)
    return result


both_uses = pytest.mark.parametrize("rebuild", [as_argument, as_result])
Transfer = transfer("source target")
Currency = currency("EUR JPY USD")
Level = currency("EUR JPY USD", enum.IntEnum)
Accepted = currency("EUR JPY USD", enum.Flag)


@both_uses
@pytest.mark.parametrize(
    ("value", "present"),
    [
        (Transfer(1, 2), transfer("target source")),
        (Transfer(1, 2), transfer("source fee target")),
        (Currency.JPY, currency("EUR GBP JPY USD")),
        (Currency.JPY, currency("EUR USD")),
        (Currency.JPY, currency({"JPY": 1, "EUR": 2})),
        (Level.JPY, currency("JPY EUR USD", enum.IntEnum)),
        (Accepted.EUR | Accepted.JPY, currency("EUR GBP JPY", enum.Flag)),
    ],
)
def test_a_value_whose_name_has_moved_is_refused(rebuild, value, present):
    with pytest.raises(StoredValueError, match="another meaning: .* had the order"):
        rebuild(type(value), value, present)


@both_uses
@pytest.mark.parametrize(
    ("annotate", "wrap"),
    [
        (lambda kind: list[kind | None], lambda value: [None, value]),
        (lambda kind: frozenset[kind], lambda value: frozenset([value])),
        (lambda kind: dict[kind, int], lambda value: {value: 1}),
        (lambda kind: create_model("Holder", item=(kind, ...)), None),
    ],
)
def test_so_is_one_within_another_value(rebuild, annotate, wrap):
    for value, present in [
        (Transfer(1, 2), transfer("target source")),
        (Currency.JPY, currency("JPY EUR")),
    ]:
        former = annotate(type(value))
        with pytest.raises(StoredValueError, match="another meaning"):
            rebuild(former, wrap(value) if wrap else former(item=value), annotate(present))


@both_uses
@pytest.mark.parametrize(
    ("value", "present", "arguments"),
    [
        (Transfer(1, 2), transfer("source target fee"), (1, 2, 0)),
        (Transfer(1, 2), transfer("payer payee"), (1, 2)),
        (Currency.JPY, currency("EUR JPY USD GBP"), (2,)),
        (Currency.JPY, currency("EUR YEN USD"), (2,)),
        (Currency.EUR, currency("EUR GBP JPY USD"), (1,)),
        (Currency.USD, currency({"USD": 3, "EUR": 1}), (3,)),
        (Accepted.EUR | Accepted.JPY, currency("EUR JPY GBP USD", enum.Flag), (3,)),
    ],
)
def test_a_value_that_keeps_its_meaning_is_rebuilt(rebuild, value, present, arguments):
    rebuilt = rebuild(type(value), value, present)
    assert (type(rebuilt), rebuilt) == (present, present(*arguments))


@both_uses
@pytest.mark.parametrize(
    ("former", "present"),
    [
        # One enum gains a member at its end, beside a namesake that begins at 0.
        (["EUR JPY", {"EUR": 0, "JPY": 1}], ["EUR JPY USD", {"EUR": 0, "JPY": 1}]),
        # A new field has a namesake's member as its default.
        (["EUR JPY"], ["EUR JPY", "USD JPY EUR"]),
        (["EUR JPY"], ["EUR JPY USD", {"EUR": 0, "JPY": 1}]),
    ],
)
def test_an_enum_is_not_held_to_the_order_of_another_with_its_name(rebuild, former, present):
    def holder(enums):
        defaults = [currency(names)(1) for names in enums]
        fields = {f"field_{at}": (type(each), each) for at, each in enumerate(defaults)}
        return create_model("Holder", **fields)

    old, new = holder(former), holder(present)
    assert rebuild(old, old(), new) == new()
