"""A rerun gets a copy of what an attempt has changed, and everything else as it is."""

import datetime as dt
import threading
from collections import OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Mapping
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace

import attrs
import pydantic
import pytest
from google.type.money_pb2 import Money

from saferetry import App, Message
from saferetry._values.copying import DeepCopier
from saferetry.testing import MockClient, make_message
from tests.handlers.reset.arguments import MESSAGES, Envelope, Plain, part_of, run_thrice
from tests.support.driving import done


class Slotted:
    __slots__ = ("content",)

    def __init__(self, content):
        self.content = content


@attrs.define
class Generated:
    content: object


class Model(pydantic.BaseModel):
    content: object


class WithoutLock(Plain):
    """Has rules of its own, which replace its lock."""

    def __getstate__(self):
        return {name: value for name, value in vars(self).items() if name != "lock"}

    def __setstate__(self, state):
        vars(self).update(state, lock=threading.Lock())


class OwnCopy(Plain):
    """Copies its list without telling `copy.deepcopy`."""

    def __deepcopy__(self, memo):
        return OwnCopy(lines=list(self.lines))


class Incomparable(Plain):
    __hash__ = None

    def __eq__(self, other):
        raise AssertionError("compared")


class Labelled(Plain):
    @cached_property
    def label(self):
        return ["refund"]


class Attributes(dict):
    __getattr__ = dict.__getitem__


class Lists(defaultdict):
    """Adds each key or attribute that it is asked for."""

    __getattr__ = defaultdict.__getitem__


class Defaulting(dict):
    """Like `DefaultFactoryMunch`, it has an attribute that its `__dict__` does not show."""

    def __init__(self, factory, **items):
        super().__init__(items)
        self.factory = factory

    @property
    def __dict__(self):
        return dict(self)

    def __getattr__(self, name):
        if name not in self:
            self[name] = self.factory()
        return self[name]


class Guarded(Attributes):
    """Has a lock, which only its own rules can replace."""

    def __init__(self, items):
        super().__init__(items)
        self.lock = threading.Lock()

    def __reduce__(self):
        return Guarded, (dict(self),)


class ByNumber(Mapping):
    """Converts the keys that it is asked for."""

    def __getitem__(self, key):
        return {1: "one"}[int(key)]

    def __iter__(self):
        return iter([1])

    def __len__(self):
        return 1

    def __getattr__(self, name):
        raise AttributeError(name)


def cyclic():
    kind = Plain()
    kind.all = [kind]
    return kind


CONSTANTS = {
    "sentinel": object,
    "plain": lambda: Plain(name="refund", rates={"eur": [1.5]}, since=dt.datetime.now(dt.UTC)),
    "annotation": lambda: Plain(accepts=int | None),
    "cyclic": cyclic,
    "unpicklable": lambda: Plain(sign=lambda cents: -cents),
    "built-in parts": lambda: Plain(
        fee=Money(units=1), code=bytearray(b"r"), round=partial(round, ndigits=2), path=Path("a")
    ),
    "own rules": lambda: WithoutLock(lock=threading.Lock(), rates=[1]),
    "incomparable": Incomparable,
}
Named = namedtuple("Named", "content")
HOLDERS = [
    lambda content: Plain(content=content),
    lambda content: SimpleNamespace(content=content),
    lambda content: WithoutLock(content=content),
    lambda content: Model(content=content),
    lambda content: Attributes(content=content),
    *(Slotted, Generated, Envelope, Named),
]


@pytest.mark.parametrize("library", MESSAGES)
async def test_a_constant_in_a_payload_is_itself_in_a_rerun(service, library):
    refund = Plain()

    @service.once(None, retry_on=TimeoutError)
    async def book(message):
        payment = part_of(message, "value")
        payment.cents += 1
        await service.insert(1, cents=-payment.cents if payment.kind == refund else payment.cents)
        if service.runs < 3:
            raise TimeoutError

    await done(book(MESSAGES[library](None, Plain(kind=refund, cents=30))))
    assert service.stored("cents") == [-31]


@pytest.mark.parametrize("make", CONSTANTS.values(), ids=CONSTANTS)
def test_a_constant_stays_itself_beside_what_is_reset(make):
    constant = make()

    def work(message):
        kind, lines = part_of(message, "value").content
        lines.append("fee")
        str(getattr(kind, "path", None))
        return kind is constant, list(lines)

    for hold in HOLDERS:
        message = MESSAGES["confluent-kafka"](None, hold([constant, []]))
        assert run_thrice(work, message) == [(True, ["fee"])] * 3, hold([])


def test_a_constant_that_an_attempt_has_replaced_comes_back():
    refund = Plain()

    def work(payment):
        kind, payment.kind = payment.kind, None
        return kind is refund, refund in payment.fees

    assert run_thrice(work, Plain(kind=refund, fees={refund: 1})) == [(True, True)] * 3


# Each makes an object, changes it, and returns what shows whether that has happened before.
CHANGES = {
    "attribute": (Plain, lambda x: [hasattr(x, "a"), setattr(x, "a", 1)]),
    "equal value": (lambda: Plain(a=1), lambda x: [repr(x.a), setattr(x, "a", True)]),
    "class": (Plain, lambda x: [type(x), setattr(x, "__class__", Labelled)]),
    "slot": (lambda: Slotted(1), lambda x: [x.content, delattr(x, "content")]),
    "set": (lambda: {1}, set.pop),
    "deque": (lambda: deque([1, 2]), deque.pop),
    "order": (lambda: OrderedDict(a=1, b=2), lambda x: [list(x), x.move_to_end(next(iter(x)))]),
    "bytearray": (lambda: bytearray(b"ab"), bytearray.pop),
    "iterator": (lambda: iter([1, 2, 3]), next),
    "Protobuf": (Money, lambda x: [x.units, setattr(x, "units", 1)]),
    "own copy": (lambda: OwnCopy(lines=[1, 2, 3]), lambda x: x.lines.pop()),
    "cached list": (Labelled, lambda x: x.label.pop()),
    "cycle": (cyclic, lambda x: x.all.pop() is x),
    "added key": (lambda: Lists(list), lambda x: [list(x), x.lines.append(1)]),
    "hidden attribute": (
        lambda: Defaulting(list),
        lambda x: [x.factory, setattr(x, "factory", set)],
    ),
}


@pytest.mark.parametrize(("make", "change"), CHANGES.values(), ids=CHANGES)
def test_every_kind_of_change_is_reset(make, change):
    seen = run_thrice(lambda given: change(given.content), Plain(content=make()))
    assert seen == [change(make())] * 3


def test_a_rerun_computes_a_cached_property_anew_and_the_original_keeps_its_own():
    balances = iter([10, 20, 30])

    class Account:
        @cached_property
        def balance(self):
            return next(balances)

    account = Account()
    assert run_thrice(lambda given: given.balance, account) == [10, 20, 30]
    assert vars(account) == {"balance": 10}


def test_an_object_that_only_the_second_attempt_changes_is_reset():
    fees = iter([0, 5, 0])

    def work(payment):
        if fee := next(fees):
            payment.cents += fee
        return payment.cents

    assert run_thrice(work, Plain(cents=30)) == [30, 35, 30]


@pytest.mark.parametrize("hold", [HOLDERS[0], Slotted, Generated, Envelope, Named])
@pytest.mark.parametrize("library", MESSAGES)
def test_a_service_that_cannot_be_copied_is_tried_once_for_a_poll(hold, library):
    tries = []

    class Entry:
        def __deepcopy__(self, memo):
            tries.append(self)
            return Entry()

    shared = Plain(entries=[Entry()], lock=threading.Lock())
    poll = [MESSAGES[library](None, hold(shared)) for _ in range(10)]
    seen = run_thrice(lambda given: part_of(given[-1], "value").content is shared, poll)
    assert (seen, len(tries)) == ([True] * 3, 1)


class Wrapper:
    def __init__(self, **fields):
        self.fields = fields

    def __getattr__(self, name):
        return vars(self)["fields"][name]


WAYS = {
    "argument": (lambda payload: payload, lambda given: given),
    "list": (lambda payload: [payload], lambda given: given[0]),
    "member": (lambda payload: Plain(content=payload), lambda given: given.content),
    "typed message": (lambda payload: Message(make_message(), payload), Message.value),
    **{
        name: (partial(make, None), lambda given: part_of(given, "value"))
        for name, make in MESSAGES.items()
    },
    "model in a message": (
        lambda payload: MESSAGES["aiokafka"](None, Envelope(payload)),
        lambda given: given.value.content,
    ),
}


@pytest.mark.parametrize(("wrap", "find"), WAYS.values(), ids=WAYS)
def test_a_dict_with_attributes_is_reset_and_gets_no_keys(wrap, find):
    def work(given):
        payload = find(given)
        payload.lines.append("fee")
        return {key: list(lines) for key, lines in payload.items()}

    for payload in (
        Attributes(lines=[]),
        Lists(list, lines=[]),
        Defaulting(list, lines=[]),
        Guarded({"lines": []}),
    ):
        assert run_thrice(work, wrap(payload)) == [{"lines": ["fee"]}] * 3
        assert list(payload) == ["lines"]


def test_a_copy_has_the_attributes_that_a_dict_hides():
    def work(order):
        order.fees.append(1)
        return list(order.fees)

    assert run_thrice(work, Defaulting(list)) == [[1]] * 3


def test_an_unchanged_dict_that_hides_its_attributes_stays_itself():
    constant = Defaulting(list, rates=[1])
    assert run_thrice(lambda given: given is constant, constant) == [True] * 3


def test_a_dict_with_attributes_that_cannot_be_copied_gets_no_keys():
    shared = Defaulting(list, lock=threading.Lock())
    assert run_thrice(lambda given: given is shared, shared) == [True] * 3
    assert list(shared) == ["lock"]


def test_a_mapping_may_refuse_text_as_a_key():
    assert run_thrice(lambda names: names["1"], ByNumber()) == ["one"] * 3


def test_a_dict_that_is_not_compared_is_copied_once():
    copies = []

    class Counted(Attributes):
        def __deepcopy__(self, memo):
            copies.append(self)
            return Counted(self)

    run_thrice(len, Counted())
    assert len(copies) == 1


@pytest.mark.parametrize(("wrap", "find"), WAYS.values(), ids=WAYS)
def test_an_object_that_reads_its_attributes_from_a_dict_is_reset(wrap, find):
    assert run_thrice(lambda given: find(given).lines.pop(), wrap(Wrapper(lines=[1, 2]))) == [2] * 3


async def test_a_dict_with_attributes_is_compared_and_stored_as_it_came(service):
    @service.once()
    async def store(key, message, order):
        await service.insert(key, payload=dict(message.value()), order=dict(order))

    for key, make in {"a": Attributes, "b": partial(Lists, list)}.items():
        for _ in range(2):
            message = make_message(timestamp=1)
            message.set_value(make(cents=30))
            await done(store(key, message, make(cents=30)))
    assert service.stored("payload") == service.stored("order") == [{"cents": 30}] * 2


def test_a_dict_that_adds_keys_matches_the_record_of_release_0_6():
    app = App("shop", MockClient(), database="shop")

    @app.once(key="key")
    def place(key, order):
        return len(order)

    # That release added this key before it hashed the argument.
    assert place("k", {"cents": 30, "raw_message": []}) == 2
    assert place("k", Lists(list, cents=30)) == 2
    assert place("k", Defaulting(list, cents=30)) == 2


def test_a_dict_with_a_messages_keys_as_attributes_is_still_a_message():
    app = App("shop", MockClient(), database="shop")
    runs = []

    @app.once()
    def handle(message):
        runs.append(message.offset)
        return True

    for offset in (0, 0, 1):
        handle(Attributes(topic="t", partition=0, offset=offset, key=None, value=1, timestamp=1))
    assert runs == [0, 1]


class Linked(Attributes):
    """Has a lock, which its own rules replace while they fill an empty object."""

    def __getstate__(self):
        return {"has_lock": True}

    def __setstate__(self, _state):
        object.__setattr__(self, "lock", threading.Lock())


def test_own_rules_keep_the_members_of_an_attribute_dict_referring_to_it():
    root = Linked()
    root.__setstate__({})
    root["children"] = [{"parent": root}]
    clone = DeepCopier({}).copy(root)
    assert clone is not root
    assert clone["children"][0]["parent"] is clone
