"""A rerun resets what a `frozendict` holds."""

import io
import threading

import pydantic
import pytest

from saferetry.testing import make_message
from tests.handlers.reset.arguments import MESSAGES, Envelope, Plain, part_of, run_thrice
from tests.handlers.values.storing import read_back
from tests.support.driving import done
from tests.support.frozen import frozendict

pytestmark = pytest.mark.python_3_15


class Model(pydantic.BaseModel):
    content: object


class Labelled(frozendict):
    """Has its own constructor, and an attribute."""

    def __new__(cls, content, label="sale"):
        labelled = super().__new__(cls, content=content)
        labelled.label = label
        return labelled


def append(lines):
    lines.append(5)
    return list(lines)


# Each has a function that puts a value into a holder, and one that takes it out.
HOLDERS = {
    "itself": (lambda value: value, lambda value: value),
    "list": (lambda value: [value], lambda holder: holder[0]),
    "dataclass": (Envelope, lambda holder: holder.content),
    "object": (lambda value: Plain(content=value), lambda holder: holder.content),
    "message": (
        lambda value: MESSAGES["confluent-kafka"](b"k", value),
        lambda message: part_of(message, "value"),
    ),
    "model in a message": (
        lambda value: MESSAGES["confluent-kafka"](b"k", Model(content=value)),
        lambda message: part_of(message, "value").content,
    ),
}
CONTENTS = {
    "list": (list, append, [5]),
    "object": (lambda: Plain(lines=[]), lambda plain: append(plain.lines), [5]),
    "file": (lambda: io.BytesIO(b"rows"), lambda file: file.read(), b"rows"),
}


async def test_a_rerun_stores_a_list_once_and_a_file_whole(service, tmp_path):
    @service.once(same=(), retry_on=TimeoutError)
    async def save(key, envelope, uploads):
        lines = append(envelope.context["lines"])
        await service.insert(key, content=[lines, uploads["scan"].read()])
        if service.runs == 1:
            raise TimeoutError

    envelope = Plain(raw_message=make_message(), context=frozendict(lines=[]))
    (tmp_path / "scan").write_bytes(b"rows")
    with (tmp_path / "scan").open("rb") as file:
        await done(save("k", envelope, frozendict(scan=file)))
    assert (service.stored("content"), service.runs) == ([[[5], b"rows"]], 2)


@pytest.mark.parametrize("freeze", [frozendict, Labelled])
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("content", CONTENTS)
def test_each_attempt_gets_the_original_content(freeze, holder, content):
    put, take = HOLDERS[holder]
    make, use, expected = CONTENTS[content]
    argument = put(freeze(content=make()))
    assert run_thrice(lambda given: use(take(given)["content"]), argument) == [expected] * 3


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_subclass_keeps_its_class_and_attributes(holder):
    put, take = HOLDERS[holder]

    def work(given):
        append(take(given)["content"].lines)
        return type(take(given)), take(given).label

    assert run_thrice(work, put(Labelled(Plain(lines=[]), "refund"))) == [(Labelled, "refund")] * 3


def test_a_list_beside_a_lock_is_reset_in_place():
    argument = frozendict(lines=[], lock=threading.Lock())
    assert run_thrice(lambda given: append(given["lines"]), argument) == [[5]] * 3
    assert argument["lines"] == [5]


@pytest.mark.parametrize("holder", HOLDERS)
def test_an_unchanged_constant_stays_itself(holder):
    put, take = HOLDERS[holder]
    rates = frozendict(eur=Plain(rate=1), tiers=(1, 2), limits=[5])
    assert run_thrice(lambda given: take(given) is rates, put(rates)) == [True] * 3


def test_a_set_of_them_is_a_result():
    value = {frozendict(cents=5)}
    assert read_back(value, stored_as=set[frozendict[str, int]]) == value
