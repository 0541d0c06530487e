"""The fields that identify work in an idempotency record, for each use of each fixed value.

`fixed_records.json` holds what release 0.18 made of them. It has no entry where that release
refused the value, and hashes are cut to 16 digits. After adding a value, let that release write the
file again, on Python 3.15, and check that it only gains lines:

    PYTHONPATH=its/src python -m tests.handlers.identity.fixed_records
"""

import contextlib
import json
import re
from pathlib import Path
from types import SimpleNamespace

from confluent_kafka import Message

import saferetry
from saferetry._handlers.idempotency.handler import Handler
from saferetry.errors import ConfigurationError
from tests.handlers.identity.fixed_values import ID, VALUES, Holder, Order

TABLE = Path(__file__).with_suffix(".json")

_PAYLOAD = b'{"cents": 500, "note": "gift"}'
_HEADERS = [("event-id", b"e1"), ("traceparent", b"00-1"), ("saferetry-error", b"x"), ("no", None)]


def consumed(offset=7, value=_PAYLOAD):
    """Return one of confluent-kafka's messages."""
    return Message("orders", 2, offset, b"k", value, _HEADERS, timestamp=(1, 1_700_000_000_000))


def deserialized(value):
    """Return a message with attributes, as aiokafka's, whose deserializer has returned a value."""
    position = {"topic": "orders", "partition": 2, "offset": 7}
    return SimpleNamespace(**position, key=None, value=value, timestamp=1, headers=[("a", b"b")])


def _handler(function, key, same):
    return Handler(function, key=key, same=same, name="pay", retry_on=(), on_failure=None)


def _identifying(record):
    return {name: value for name, value in record.items() if name not in ("_id", "function")}


def call_record(function, arguments, *, key=None, same=None):
    handler = _handler(function, key, same)
    identity = handler.identify("shop", handler.key_rule.key_of(arguments), None, arguments)
    delivery = {"delivery": identity.delivery} if identity.delivery else {}
    return {"key": identity.key, **delivery, **_identifying(identity.record_fields)}


def batch_records(shared, *, same=None):
    handler = _handler(lambda messages, item=None: None, None, same)
    handler.expect_messages()
    batch = handler.batch_in({"messages": [consumed(7), consumed(8, None)], **shared})
    identity, _ = handler.identify_batch("shop", None, batch, ())
    return {each["_id"]["key"]: _identifying(each) for each in identity.new_records()}


def topic_record(argument, *, key, same, takes=object, message=None):
    def on_order(order: takes): ...

    app = saferetry.App("shop")
    app.topic("orders", key=key, same=same)(on_order)
    keys = app._registry.topics[0].keys
    claim = keys.claim_of("shop", message or consumed(), argument)
    keys.describe(claim, argument)
    return {"key": claim.key, **_identifying(claim.record)}


def _as_key(value):
    return _handler(lambda item: None, "item", None).key_rule.key_of({"item": value})


def _as_argument(value):
    return call_record(lambda order, item: None, {"order": 1, "item": value}, key="order")


def _as_omitted_default(value):
    function = lambda order, item=value: None  # noqa: E731
    return call_record(function, {"order": 1}, key="order", same=("order", "item"))


def _beside_a_batch(value):
    return batch_records({"item": value}, same=("messages",))["orders/2/7"]["batch"]["uncompared"]


def _in_a_message(value):
    return call_record(lambda message: None, {"message": deserialized(value)})


def _in_a_message_that_key_names(value):
    return call_record(lambda message: None, {"message": deserialized(value)}, key="message")


def _in_same_of_a_topic(value):
    record = topic_record(Holder(item=value), key=lambda _: 1, same=("order.item",), takes=Holder)
    return record["same"]


USES = {
    "key": _as_key,
    "argument": _as_argument,
    "omitted default": _as_omitted_default,
    "beside a batch": _beside_a_batch,
    "message": _in_a_message,
    "named message": _in_a_message_that_key_names,
    "topic": _in_same_of_a_topic,
}

_ORDER = Order(cents=500, note="gift")
_EVENT_ID = saferetry.header("event-id")
# The ways to call a handler and to give its options, which do not depend on the kind of value.
SHAPES = {
    "tuple of paths": lambda: call_record(
        lambda tenant, order: None, {"tenant": ID, "order": _ORDER}, key=("tenant", "order.note")
    ),
    "key function": lambda: call_record(
        lambda order: None, {"order": _ORDER}, key=lambda order: (order.note, order.cents)
    ),
    "passed default": lambda: call_record(lambda a, b=2: None, {"a": 1, "b": 2.0}, key="a"),
    "variable arguments": lambda: call_record(
        lambda a, *more, **named: None, {"a": 1, "more": (2, 3), "named": {"b": 4}}, key="a"
    ),
    "empty same": lambda: call_record(lambda a, b: None, {"a": 1, "b": 2}, key="a", same=()),
    "paths in same": lambda: call_record(
        lambda a, b: None, {"a": 1, "b": _ORDER}, key="a", same=("b.cents", "b.note")
    ),
    "message": lambda: call_record(lambda message: None, {"message": consumed()}),
    "tombstone": lambda: call_record(lambda message: None, {"message": consumed(value=None)}),
    "message with a header as its key": lambda: call_record(
        lambda message: None, {"message": consumed()}, key=_EVENT_ID
    ),
    "messages under one key": lambda: call_record(
        lambda a, messages: None, {"a": 1, "messages": [consumed(7), consumed(8)]}, key="a"
    ),
    "polled batch": lambda: batch_records({}),
    "polled batch with an argument": lambda: batch_records({"item": _ORDER}),
    "polled batch with an empty same": lambda: batch_records({"item": 5}, same=()),
    "topic with paths": lambda: topic_record(
        _ORDER, key=("order.note", "order.cents"), same=("order", "order.cents"), takes=Order
    ),
    "topic with a header": lambda: topic_record(_ORDER, key=_EVENT_ID, same=(), takes=Order),
    "topic with a tombstone": lambda: topic_record(
        None, key=_EVENT_ID, same=("order",), takes=Order | None, message=consumed(value=None)
    ),
    "topic of messages": lambda: topic_record(
        consumed(), key=lambda message: message, same=lambda each: each.value(), takes=Message
    ),
}


def as_in_table(stored):
    """Return a record's fields as JSON data, with short hashes."""
    text = json.dumps(stored, default=bytes.hex)
    return json.loads(re.sub(r'(?<!"key": )"([0-9a-f]{16})[0-9a-f]{16,}"(?=[,}])', r'"\1"', text))


def _write_table():
    assert saferetry.__version__ == "0.18.0"
    rows = {f"shape: {name}": make() for name, make in SHAPES.items()}
    for name, value in VALUES.items():
        for use, make in USES.items():
            with contextlib.suppress(ConfigurationError, TypeError):
                rows[f"{use}: {name}"] = make(value)
    lines = (f"{json.dumps(name)}: {json.dumps(as_in_table(row))}" for name, row in rows.items())
    TABLE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    _write_table()
