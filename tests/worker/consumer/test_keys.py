"""A topic with `key=` applies each key once, whatever its mode."""

import datetime as dt
import logging
import math
from typing import Literal
from uuid import UUID, uuid4

import pytest
from bson import json_util
from bson.codec_options import TypeDecoder, TypeRegistry
from pydantic import BaseModel, Field

from saferetry import App, Message, header
from saferetry.errors import KeyReusedError, SafeRetryError
from saferetry.testing import AsyncMockClient, MockClient, feed, feed_async, make_message
from tests.support import random_name
from tests.support.driving import done
from tests.support.service import whole_batches
from tests.worker.consumer.keyed import MODES, Ledger, Payment, each_mode, ledger, mode, payment

__all__ = ["ledger", "mode", "whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")


def errors_of(letters):
    return [type(letter.exception) for letter in letters]


@each_mode
async def test_duplicate_in_a_batch_or_another_partition_takes_effect_once(ledger):
    ledger.define()
    resent = [payment("a", sent_at=1), payment("b", partition=1), payment("c", partition=1)]
    assert await ledger.feed(payment("a"), payment("a"), payment("b"), *resent) == []
    assert await ledger.feed(payment("c"), payment("d")) == []
    assert ledger.rows == ledger.keys == ["a", "b", "c", "d"]
    assert [each.id for call in ledger.calls for each in call] == ["a", "b", "c", "d"]
    assert ledger.events["skipped"] == 4


@each_mode
async def test_recorded_keys_are_skipped_after_a_seek_until_the_name_changes(ledger, service):
    messages = [payment("a"), payment("b")]
    offsets = service.records.database.get_collection(
        "saferetry_progress", write_concern=service.records.write_concern
    )

    async def feed_from_the_start():
        offsets.update_many({"next": 2}, {"$set": {"next": 0}})
        await ledger.feed(*messages)
        assert offsets.count_documents({"next": 2}) == 1

    ledger.define()
    await feed_from_the_start()
    ledger.calls.clear()
    ledger.events.clear()
    await feed_from_the_start()
    assert (ledger.calls, ledger.events) == ([], {"skipped": 2})
    ledger.define(name="rebuilt")
    await feed_from_the_start()
    assert ledger.rows == ["a", "a", "b", "b"]


@each_mode
@pytest.mark.parametrize("in_one_batch", [True, False])
async def test_key_with_other_content_fails_and_names_the_first_message(ledger, in_one_batch):
    ledger.define()
    messages = [payment("z"), payment("a"), payment("a", 501), payment("b")]
    if not in_one_batch:
        await ledger.feed(*messages[:2])
        del messages[:2]
    [letter] = await ledger.feed(*messages)
    assert (letter.message.offset(), type(letter.exception)) == (2, KeyReusedError)
    assert "the message at payments/0/1 had this idempotency key" in str(letter.exception)
    assert "another value for 'payment.cents'" in str(letter.exception)
    assert "correct it and also set a new name=" in str(letter.exception)
    assert ledger.rows == ["a", "b", "z"]


class Created(BaseModel):
    type: Literal["created"] = "created"
    id: str
    tags: frozenset[str] = frozenset()
    row: dict[str, object] | None = None


class Cancelled(BaseModel):
    type: Literal["cancelled"] = "cancelled"
    id: str


@pytest.mark.parametrize(
    ("same", "first", "duplicate", "other"),
    [
        ("payment", {"type": "created"}, {"type": "created", "x": 1}, {"type": "cancelled"}),
        ("payment.tags", {"tags": ["x", "y"]}, {"tags": ["y", "x"]}, {"tags": ["x", "z"]}),
        ("payment.row", {"row": {"n": 1, "m": 2}}, {"row": {"m": 2.0, "n": 1}}, {"row": {"n": 2}}),
        ("payment.row.n", {"row": {"n": 20}}, {"row": {"n": 20.0}}, {"row": {"n": "20"}}),
        ("payment.row.n", {"row": {"n": 2**40}}, {"row": {"n": 2.0**40}}, {"row": {"n": 0.5}}),
        ("payment.row.n", {"row": None}, {}, {"row": {"n": 0}}),
    ],
    ids=["class", "set", "mapping", "number", "large number", "through none"],
)
async def test_what_same_compares(ledger, same, first, duplicate, other):
    ledger.define(takes=Created | Cancelled, same=(same,))
    letters = await ledger.feed(*({"id": "a", **each} for each in (first, duplicate, other)))
    assert [(each.message.offset(), type(each.exception)) for each in letters] == [
        (2, KeyReusedError)
    ]
    assert ledger.rows == ["a"]


async def test_same_compares_the_object_id_of_a_document(ledger):
    ledger.define(takes=dict, value=json_util.loads, same=("payment",))
    documents = [{"id": "a", "_id": {"$oid": digit * 24}} for digit in "112"]
    payloads = [json_util.dumps(each) + " " * number for number, each in enumerate(documents)]
    [letter] = await ledger.feed(*payloads)
    assert (letter.message.offset(), type(letter.exception)) == (2, KeyReusedError)


@each_mode
async def test_functions_and_tuples_apply_to_each_element(ledger):
    ledger.define(key=("payment.account", "payment.id"), same=lambda each: each.cents // 100)
    ledger.define("refunds", key=lambda each: each.id.lower(), same=())
    messages = [payment("a"), payment("a", 599), payment("a", account="b"), payment("a", 600)]
    assert errors_of(await ledger.feed(*messages)) == [KeyReusedError]
    assert await ledger.feed(payment("R"), payment("r", 1), topic="refunds") == []
    assert ledger.keys == ['["a", "a"]', '["b", "a"]', "r"]
    assert ledger.rows == ["R", "a", "a"]


async def test_edited_same_compares_the_common_paths(ledger):
    ledger.define(same=("payment.cents", "payment.sent_at"))
    assert errors_of(await ledger.feed(payment("a"), payment("a", sent_at=1))) == [KeyReusedError]
    ledger.define(same=("payment.account", "payment.cents"))
    assert await ledger.feed(payment("a", sent_at=1)) == []
    assert errors_of(await ledger.feed(payment("a", 501))) == [KeyReusedError]
    assert ledger.rows == ["a"]


@pytest.mark.parametrize("former", [(), ("payment.account",), lambda each: each.cents])
async def test_without_a_common_path_only_an_identical_copy_passes(ledger, former):
    ledger.define(same=former)
    await ledger.feed(payment("a"))
    ledger.define(same=("payment.cents",))
    [letter] = await ledger.feed(payment("a"), payment("a", sent_at=1))
    assert letter.message.offset() == 2
    assert "nothing in same= can be compared" in str(letter.exception)
    assert ledger.rows == ["a"]


async def test_message_with_another_kafka_key_or_header_is_no_identical_copy(ledger):
    ledger.define(
        takes=Message[Payment],
        key=lambda message: message.value().id,
        same=lambda message: (message.key(), dict(message.headers()).get("currency")),
    )

    def sent(key, currency, trace):
        headers = {"currency": currency, "traceparent": trace}
        return make_message(Payment(id="a"), key=key, headers=headers)

    messages = [sent("k", "EUR", "1"), sent("k", "EUR", "2"), sent("k", "USD", "1")]
    letters = await ledger.feed(*messages, sent("l", "EUR", "1"))
    assert [letter.message.offset() for letter in letters] == [2, 3]


@each_mode
async def test_message_without_a_usable_key_fails(ledger):
    ledger.define()
    unusable = [payment(None), payment(""), payment("x" * 1001), make_message(None)]
    letters = await ledger.feed(payment("a"), *unusable, payment("y" * 1000))
    assert [letter.message.offset() for letter in letters] == [1, 2, 3, 4]
    reasons = ["not NoneType", "not empty", "limit is 1,000", "has no value"]
    for letter, reason in zip(letters, reasons, strict=True):
        assert reason in str(letter.exception)
    assert ledger.rows == ledger.keys == ["a", "y" * 1000]


class Defaulted(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    tenant: str = "main"


@pytest.mark.parametrize(
    ("key", "failed"),
    [("payment.id", [1]), ("payment.tenant", [0]), (("payment.tenant", "payment.id"), [1])],
    ids=str,
)
async def test_models_default_is_no_key(ledger, key, failed):
    ledger.define(takes=Defaulted, key=key, same=(), writes=lambda _: False)
    letters = await ledger.feed({"id": str(uuid4())}, {"tenant": "b"})
    assert [letter.message.offset() for letter in letters] == failed
    assert "which this message lacks" in str(letters[0].exception)


async def test_log_explains_a_refused_key_but_hides_the_error_of_a_key_function(ledger, caplog):
    ledger.define()
    await ledger.feed(payment("a"), payment("a", 501), payment(None))
    assert "the message at payments/0/0 had this idempotency key" in caplog.text
    assert "not NoneType. Give the work its own ID" in caplog.text
    ledger.define(key=lambda each: int(each.id))
    assert errors_of(await ledger.feed(payment("alice"))) == [ValueError]
    assert "alice" not in caplog.text


@each_mode
async def test_key_from_a_header_covers_tombstones(ledger):
    ledger.define(takes=Payment | None, key=header("id"))

    def tombstone(*ids):
        return make_message(None, headers=[("id", each) for each in ids])

    messages = [payment("a", headers={"id": "1"}), tombstone("2"), tombstone("9", "2")]
    letters = await ledger.feed(*messages, tombstone("1"), tombstone(), tombstone(""))
    assert errors_of(letters) == [KeyReusedError, TypeError, TypeError]
    assert "the header 'id', which is missing or empty" in str(letters[1].exception)
    assert (ledger.rows, ledger.keys) == (["a", None], ["1", "2"])


@each_mode
async def test_function_that_returns_the_message_keys_it_by_its_position(ledger, service):
    ledger.define(takes=None, key=lambda message: message.value() or message, same=())
    tombstones = [make_message(None, timestamp=each) for each in (1, 2)]
    assert await ledger.feed(*tombstones, "a", "a") == []
    assert ledger.keys == ["a", "payments/0/0", "payments/0/1"]

    # A recreated topic starts at offset 0 again.
    service.records.database.get_collection(
        "saferetry_progress", write_concern=service.records.write_concern
    ).delete_many({})
    [letter] = await ledger.feed(tombstones[0], make_message(None, timestamp=3))
    assert letter.message.offset() == 1
    assert "If the topic was recreated, give it a new name=" in str(letter.exception)
    assert len(ledger.rows) == 3


@each_mode
async def test_key_is_used_although_the_handler_changes_nothing(ledger):
    ledger.define(writes=lambda _: False)
    await ledger.feed(payment("a"), payment("b"))
    await ledger.feed(payment("a"))
    assert [each.id for call in ledger.calls for each in call] == ledger.keys == ["a", "b"]


def add_refunds(ledger, **options):
    """Define the handler with an `on_failure` that stores the name of each error."""

    async def refund(failure):
        error = type(failure.exception).__name__
        await ledger.service.insert(failure.key, "refunds", error=error)

    ledger.define(on_failure=refund, **options)
    return lambda: ledger.service.stored("error", "refunds")


@each_mode
async def test_on_failure_uses_the_key(ledger):
    refunds = add_refunds(ledger)
    ledger.fail_at(lambda each: each.id == "b")
    await ledger.feed(payment("a"), payment("b"), payment("b"), payment("c"))
    ledger.after_write = None
    await ledger.feed(payment("b", sent_at=1))
    assert refunds() == ["ValueError"]
    assert (ledger.rows, ledger.keys) == (["a", "c"], ["a", "b", "c"])


@each_mode
async def test_on_failure_gets_a_reused_or_missing_key_and_leaves_the_record(ledger, service):
    refunds = add_refunds(ledger)
    await ledger.feed(payment("a"), payment("a", 501), payment(None), payment("a"))
    assert refunds() == ["KeyReusedError", "TypeError"]
    assert [record["origin"] for record in service.records.find()] == ["payments/0/0"]


async def test_on_failure_runs_once_for_copies_that_cannot_be_decoded_or_compared(ledger):
    refunds = add_refunds(ledger, takes=dict, key=header("id"))
    broken = make_message("{", headers={"id": "1"})
    incomplete = make_message({"no cents": 1}, headers={"id": "2"})
    await ledger.feed(broken, incomplete, broken, incomplete)
    assert len(refunds()) == 2
    assert (ledger.calls, ledger.keys) == ([], ["1", "2"])


@each_mode
async def test_records_of_a_former_nested_handler_count_as_done(ledger, service):
    former = App(service.app.name, service.client)

    @former.once(key="payment_id", name="book")
    @service.api.function
    async def book(payment_id, cents):
        await done(service.db.c.insert_one({"id": payment_id, "cents": cents}))

    await done(book("a", 500))
    ledger.define(name="book")
    assert await ledger.feed(payment("a"), payment("b")) == []
    await done(book("b", 500))
    assert ledger.rows == ["a", "b"]


async def test_once_function_elsewhere_that_has_the_topics_name_is_not_taken_for_it(
    ledger, service
):
    @App(service.app.name, service.client).once(key="payment_id")
    @service.api.function
    async def payments(payment_id):
        await service.insert(payment_id, "requests")

    await done(payments("a"))
    ledger.define()
    [letter] = await ledger.feed(payment("a"), payment("b"))
    assert "If it did this topic's work, pass name='payments'" in str(letter.exception)
    with pytest.raises(KeyReusedError, match="topic payments has completed"):
        await done(payments("b"))


@pytest.mark.parametrize(("name", "rows"), [(None, ["a", "a"]), ("payments", ["a"])])
async def test_topics_share_keys_only_under_one_name(ledger, name, rows):
    ledger.define()
    ledger.define("payments.v2", name=name)
    await ledger.feed(payment("a"))
    assert await ledger.feed(payment("a", sent_at=1), topic="payments.v2") == []
    assert ledger.rows == rows


@pytest.mark.parametrize(("upper", "lower"), [(True, True), (True, False), (False, True)])
def test_each_of_two_decorators_on_one_function_keeps_its_own_option(upper, lower):
    app = App(random_name("app"), MockClient(), database="shop")
    keyed = {"key": lambda message: message.value(), "same": ()}
    topics = []

    @app.topic("upper", **(keyed if upper else {}))
    @app.topic("lower", **(keyed if lower else {}))
    def handle(message):
        topics.append(message.topic())

    feed(app, "upper", "a", "a")
    feed(app, "lower", "a", "a")
    assert topics == ["upper"] * (2 - upper) + ["lower"] * (2 - lower)


@each_mode
async def test_mock_applies_keys_like_a_server(api, mode):
    client = AsyncMockClient() if api.is_async else MockClient()
    app = App(random_name("app"), client, database="shop")

    async def book(payment):
        for each in payment if mode == "list" else [payment]:
            await done(client.shop.rows.insert_one({"id": each.id}))
            if each.cents < 0:
                raise ValueError

    book.__annotations__["payment"] = list[Payment] if mode == "list" else Payment
    options = {"key": "payment.id", "same": ("payment.cents",), **MODES[mode]}
    app.topic("payments", dead_letters="dead", **options)(api.function(book))
    messages = [payment("a"), payment("b", -1), payment("a"), payment("b"), payment("a", 1)]
    assert errors_of(await feed_async(app, "payments", *messages)) == [ValueError, KeyReusedError]
    assert await feed_async(app, "payments", payment("b")) == []
    assert [row["id"] for row in await done(client.shop.rows.find().to_list())] == ["a", "b"]


@pytest.mark.parametrize(("given", "days"), [(None, 14), (3, 3), (math.inf, None)])
async def test_record_has_the_documented_fields(ledger, service, given, days):
    ledger.define(name="book", keep_days=given)
    await ledger.feed(payment("a"))
    record = service.records.find_one()
    created, expires = record.pop("created"), record.pop("expires", None)
    assert expires == (days and created + dt.timedelta(days=days))
    # Another hash for the same message would make dead letters of an earlier release's duplicates.
    assert record == {
        "_id": {"app": service.app.name, "handler": "book", "key": "a"},
        "origin": "payments/0/0",
        "payload": bytes.fromhex("96cdc9fcb5052a9eedf7f8331234707a"),
        "same": {"/cents": bytes.fromhex("0604cd3138feed202ef293e062da2f47")},
    }


async def test_clients_type_decoders_do_not_change_keys_or_hashes(service, mode):
    class Shouting(TypeDecoder):
        bson_type = str

        def transform_bson(self, value):
            return value.upper()

    service.client_options["type_registry"] = TypeRegistry([Shouting()])
    service.connect()
    ledger = Ledger(service, mode)
    ledger.define()
    await ledger.feed(payment("a"))
    assert await ledger.feed(payment("a", sent_at=1)) == []
    assert (len(ledger.calls), ledger.rows) == (1, ["a"])


@each_mode
@pytest.mark.parametrize("count", [1, 20])
async def test_batch_costs_two_more_commands_whatever_its_size(ledger, service, mode, count):
    async def commands_for(topic):
        await ledger.feed(payment("warm-up"), topic=topic)
        service.log.clear()
        await ledger.feed(*(payment(str(number)) for number in range(count)), topic=topic)
        return service.log.sends()

    ledger.define()
    ledger.define("plain", key=None, same=None)
    batches = count if mode == "single" else 1
    assert await commands_for("payments") == await commands_for("plain") + 2 * batches


@pytest.mark.slow  # looks up 17 MB of keys
@pytest.mark.parametrize("mode", ["list"])
async def test_more_long_keys_than_fit_into_a_query(ledger):
    ledger.define(max_batch_size=5000, writes=lambda _: False)
    used, new, last = (letter + "\N{BANKNOTE WITH EURO SIGN}" * 999 for letter in "abc")
    await ledger.feed(payment(used), payment(last))
    assert await ledger.feed(*[payment(used)] * 4400, payment(new), payment(last)) == []
    assert [[each.id for each in call] for call in ledger.calls] == [[used, last], [new]]


async def test_resend_makes_no_streak_of_scattered_failures(ledger):
    ledger.define(max_consecutive_failures=2)
    export = [payment(each) for each in (None, "a", None, "b")]
    assert len(await ledger.feed(*export, *export)) == 4
    assert ledger.rows == ["a", "b"]


async def test_bad_release_stops_although_the_producer_resends(ledger):
    ledger.define(max_consecutive_failures=3)
    await ledger.feed(payment("a"))
    ledger.fail_at(lambda _: True)
    with pytest.raises(SafeRetryError, match="3 messages of 'payments' have failed in a row"):
        await ledger.feed(*(payment(each) for each in "axxy"))


@each_mode
async def test_replay_makes_no_streak_of_scattered_failures(ledger, service):
    ledger.define(max_consecutive_failures=2)
    messages = [payment(each) for each in (None, "a", None, "b")]
    await ledger.feed(*messages)
    service.records.database.get_collection(
        "saferetry_progress", write_concern=service.records.write_concern
    ).update_one({"next": 4}, {"$set": {"next": 0}})
    assert [letter.message.offset() for letter in await ledger.feed(*messages)] == [0, 2]
    assert ledger.rows == ["a", "b"]


@each_mode
async def test_logs_have_no_keys_or_hashes(ledger, service, caplog, monkeypatch):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    caplog.set_level(logging.DEBUG, "saferetry")
    secret = "alice@example.com"
    ledger.define()
    letters = await ledger.feed(
        *(payment(secret, each) for each in (5, 5, 6)), payment(secret * 99)
    )
    assert len(letters) == 2
    assert "skipped" in caplog.text
    record = service.records.find_one()
    for hidden in (secret, record["payload"].hex(), repr(record["same"]["/cents"])):
        assert hidden not in caplog.text
