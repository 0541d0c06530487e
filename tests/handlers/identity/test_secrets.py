"""A record keeps no fast hash of a guessable secret, and still tells a repeat from other work."""

import datetime as dt
import hashlib
import json
from decimal import Decimal
from uuid import UUID

import bson
import pytest
from bson import Binary, ObjectId
from pydantic import Secret, SecretBytes, SecretStr

from saferetry import App
from saferetry.errors import KeyReusedError, StoredValueError
from saferetry.testing import MockClient, make_message
from tests.handlers.identity.fixed_records import deserialized
from tests.handlers.identity.secret_calls import (
    Change,
    Login,
    forget_hashes,
    hashes_in,
    remove_scrypt,
    scrypt,
)
from tests.support.decoders import DISTORTING_REGISTRY
from tests.support.driving import done

__all__ = ["remove_scrypt", "scrypt"]

pytestmark = pytest.mark.usefixtures("scrypt")

FAST_FIELDS = {"arguments", "arguments_v2"}


class Shop:
    """A handler on the in-memory client, which takes any of the parameters that the tests need."""

    def __init__(self, **options):
        client = MockClient()
        self.records = client.shop.saferetry_records
        self.runs = 0

        @App("shop", client, database="shop").once(key="key", **options)
        def handle(key, item=None, password=None, old_passwords=None, **more):
            self.runs += 1
            return "done"

        self.handle = handle


SECRETS = {
    "parameter": lambda text: {"password": text},
    "bytes": lambda text: {"password": text.encode()},
    "31 characters": lambda text: {"password": text.rjust(31, "é")},
    "list": lambda text: {"old_passwords": ["x" * 60, text]},
    "dict in the parameter": lambda text: {"old_passwords": {"ann": text}},
    "model's field": lambda text: {"item": Login(password=text)},
    "dataclass's field": lambda text: {"item": {"changes": [Change(text.encode())]}},
    "dataclass in a set": lambda text: {"item": {Change(text.encode())}},
    "SecretStr": lambda text: {"item": SecretStr(text)},
    "SecretBytes": lambda text: {"item": [SecretBytes(text.encode())]},
    "SecretStr in a set": lambda text: {"item": {SecretStr(text)}},
    "SecretStr as a key": lambda text: {"item": {SecretStr(text): 1}},
    "SecretStr in keywords": lambda text: {"pin": SecretStr(text)},
    "secret number": lambda text: {"item": Secret[int](int(text[-1]))},
    "secret set": lambda text: {"item": Secret[set[str]]({text})},
}


@pytest.mark.parametrize("arguments", SECRETS.values(), ids=SECRETS)
def test_each_guess_of_a_secret_costs_a_slow_hash(arguments, scrypt):
    shop = Shop()
    shop.handle(1, **arguments("hunter2"))
    record = shop.records.find_one()
    assert "arguments_v3" in record
    assert FAST_FIELDS.isdisjoint(record)

    forget_hashes()
    assert shop.handle(1, **arguments("hunter2")) == "done"
    for guess in ("hunter3", "hunter4"):
        with pytest.raises(KeyReusedError):
            shop.handle(1, **arguments(guess))
    assert (shop.runs, scrypt.count) == (1, 4)


NO_SECRETS = {
    "a token": {"password": "t" * 32},
    "a declared token": {"item": SecretStr("t" * 32)},
    "empty text": {"password": ""},
    "a flag": {"password": True},
    "a key of a request's JSON": {"item": json.loads('{"password": "hunter2"}')},
    "an extra field": {"item": Login.model_validate_json('{"my_password": "hunter2"}')},
    "a keyword from a request": {"my_password": "hunter2"},
}


@pytest.mark.parametrize("arguments", NO_SECRETS.values(), ids=NO_SECRETS)
def test_other_arguments_cost_none(arguments, scrypt):
    shop = Shop()
    for _ in range(2):
        shop.handle(1, **arguments)
    assert shop.records.find_one().keys() >= FAST_FIELDS
    assert (shop.runs, scrypt.count) == (1, 0)


def test_a_secret_that_same_leaves_out_costs_none(scrypt):
    shop = Shop(same=("item",))
    shop.handle(1, item="ann", password="hunter2")
    shop.handle(1, item="ann", password="hunter3")
    assert (shop.runs, scrypt.count) == (1, 0)


def test_a_path_in_same_marks_a_password_in_a_dict():
    shop = Shop(same=("item.password",))
    shop.handle(1, {"password": "hunter2"})
    assert FAST_FIELDS.isdisjoint(shop.records.find_one())


def test_a_default_that_same_lists_is_stretched_and_equals_passing_it():
    client = MockClient()

    @App("shop", client, database="shop").once(key="key", same=("password",))
    def connect(key, password="hunter2"):  # noqa: S107
        return ObjectId()

    assert connect(1) == connect(1, "hunter2")
    assert connect(2, "hunter2") == connect(2)
    assert all(FAST_FIELDS.isdisjoint(each) for each in client.shop.saferetry_records.find())


MOMENT = dt.datetime(2026, 1, 2, 3, 4, 5, 678_901, dt.UTC)
ID = ObjectId("a" * 24)
# The first call's item, that of a repeat, and that of other work.
REPEATS = {
    "number": (5, 5.0, 6),
    "decimal": (Decimal("1.50"), Decimal("1.5"), Decimal("1.51")),
    "tuple": ((1, 2), [1, 2], [2, 1]),
    "set": ({1, 2}, {2, 1}, {1, 3}),
    "time from MongoDB": (
        MOMENT,
        MOMENT.replace(microsecond=678_000),
        MOMENT.replace(microsecond=678_902),
    ),
    "inserted dict": ({"_id": ID}, {}, {"_id": ObjectId("b" * 24)}),
    "model": (Login(), Login(remember=False), Login(remember=True)),
}


@pytest.mark.parametrize(("first", "repeat", "other"), REPEATS.values(), ids=REPEATS)
def test_the_other_arguments_are_compared_as_without_a_secret(first, repeat, other):
    shop = Shop()
    shop.handle(1, first, "hunter2")
    shop.handle(1, repeat, "hunter2")
    for item, password in ((other, "hunter2"), (first, None), (first, "t" * 32)):
        with pytest.raises(KeyReusedError):
            shop.handle(1, item, password)
    assert shop.runs == 1


def test_a_uuid_that_was_read_back_as_a_binary_is_no_secret():
    shop = Shop()
    forms = [UUID(int=7), Binary.from_uuid(UUID(int=7))]
    for key, ids in enumerate((forms, forms[::-1])):
        for each in ids:
            shop.handle(key, Secret[object](each), "hunter2", old_passwords=[each])
    assert shop.runs == 2


async def test_a_password_leaves_no_fast_hash_and_its_repeat_is_skipped(service):
    @service.once()
    async def set_password(key, user, password):
        await service.insert(user)
        return "set"

    assert await done(set_password(1, "ann", "hunter2")) == "set"
    fast = hashlib.sha256(bson.encode({"password": "hunter2"}) + bson.encode({"user": "ann"}))
    record = service.records.find_one()
    assert fast.digest() not in hashes_in(record)
    assert FAST_FIELDS.isdisjoint(record)

    forget_hashes()
    service.client_options["type_registry"] = DISTORTING_REGISTRY
    service.connect()
    assert await done(set_password(1, "ann", "hunter2")) == "SET"
    for other in (("ann", "hunter3"), ("bob", "hunter2")):
        with pytest.raises(KeyReusedError):
            await done(set_password(1, *other))
    assert service.runs == 1


async def test_equal_passwords_do_not_show(service):
    @service.once()
    async def set_password(key, password):
        return "set"

    for key, password in enumerate(["hunter2", "hunter2", "hunter3"]):
        await done(set_password(key, password))
    first, equal, other = map(hashes_in, service.records.find().sort("_id"))
    assert len(first) == 3
    assert first & equal == first & other


@pytest.mark.both_runners
@pytest.mark.parametrize("before", ["hunter2", ""])
async def test_the_arguments_that_a_handler_has_changed_are_stretched_too(service, before):
    @service.once()
    async def reset(key, login):
        login.password = "temporary"
        return "reset"

    await done(reset(1, login := Login(password=before)))
    assert [*service.records.find_one()["arguments_after"]] == ["arguments_v3"]

    forget_hashes()
    for repeat in (login, Login(password=before)):
        await done(reset(1, repeat))
    with pytest.raises(KeyReusedError):
        await done(reset(1, Login(password="other")))
    assert service.runs == 1


async def test_a_nested_call_and_on_failure_are_stretched(service):
    async def refuse(failure):
        return "refused"

    @service.once(on_failure=service.api.function(refuse))
    async def check(key, password):
        raise ValueError

    @service.once()
    async def sign_up(key, form):
        return await done(check("check", form["password"]))

    for key in (1, 2):
        assert await done(sign_up(key, {"password": "hunter2"})) == "refused"
    assert FAST_FIELDS.isdisjoint(service.records.find_one({"_id.handler": "check"}))
    with pytest.raises(KeyReusedError):
        await done(sign_up(3, {"password": "hunter3"}))


async def test_a_secret_beside_a_polled_batch_is_stretched(service, scrypt):
    @service.once(None)
    async def forward(messages, smtp_password):
        for message in messages:
            await service.insert(message.offset())

    messages = [make_message("mail", offset=each) for each in range(4)]
    for end in (2, 3, 4):
        await done(forward(messages[:end], "hunter2"))
    assert [[*each["batch"]] for each in service.records.find()] == [["arguments_v3"]] * 4
    assert (service.stored(), scrypt.count) == ([0, 1, 2, 3], 1)
    with pytest.raises(KeyReusedError):
        await done(forward(messages, "hunter3"))


async def test_a_secret_beside_a_message_is_stretched_for_its_duplicate_too(service):
    @service.once()
    async def forward(key, message, smtp_password):
        await service.insert(key)

    def sent(offset):
        return make_message("mail", offset=offset, timestamp=offset + 1)

    for offset in (0, 0, 1):
        await done(forward(7, sent(offset), "hunter2"))
    record = service.records.find_one()
    assert FAST_FIELDS.isdisjoint([*record, *record["resend"]])
    with pytest.raises(KeyReusedError):
        await done(forward(7, sent(2), "hunter3"))
    assert service.runs == 1


def test_a_secret_that_comes_in_a_message_does_not_hold_up_the_consumer(scrypt):
    shop = Shop()
    shop.handle(1, deserialized(Login(password="hunter2")))
    shop.handle(2, make_message(b'{"password": "hunter2"}'), password="hunter2")
    assert (shop.runs, scrypt.count) == (2, 0)


def test_a_stretched_record_is_not_taken_for_one_of_0_2():
    app = App("shop", MockClient(), database="shop")

    class Tenant:
        def __init__(self, name):
            self.name = name

        @app.once(key=lambda self, user: f"{getattr(self, 'name', 'main')}/{user}")
        def set_password(self, user, password):
            return self.name

    # The first one's key is the second one's former key.
    assert [Tenant(each).set_password("ann", "x") for each in ("main", "b")] == ["main", "b"]


def test_the_result_in_a_stretched_record_is_checked_against_its_annotation():
    client = MockClient()

    @App("shop", client, database="shop").once(key="key")
    def log_in(key, password) -> Login:
        return Login()

    log_in(1, "hunter2")
    client.shop.saferetry_records.update_one(
        {}, {"$set": {"result": 5}, "$unset": {"result_v2": 1}}
    )
    with pytest.raises(StoredValueError):
        log_in(1, "hunter2")


@pytest.mark.parametrize("way", ["refused", "missing"])
async def test_a_host_without_scrypt_warns_and_keeps_working(service, remove_scrypt, way, caplog):
    @service.once()
    async def set_password(key, password):
        return key

    await done(set_password("stretched", "hunter2"))
    remove_scrypt(way)
    for key in ("stretched", "new", "new"):
        assert await done(set_password(key, "hunter2")) == key
    with pytest.raises(KeyReusedError):
        await done(set_password("new", "hunter3"))

    assert service.runs == 2
    assert caplog.text.count("skipped without a comparison") == 1
    assert caplog.text.count("can be guessed") == 1
    assert "hunter2" not in caplog.text
