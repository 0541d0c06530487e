"""A service written for 0.5, which adds the calls whose records have fields that earlier releases lack.

Idempotency records store the names of this module and its functions: do not move or rename any of them.
"""

from confluent_kafka import TIMESTAMP_CREATE_TIME, Message

from saferetry import App
from tests.compatibility import handlers_0_4
from tests.compatibility.handlers_0_2 import DATABASE

app = App("dispatcher", database=DATABASE)
executions = handlers_0_4.executions


def sent(offset, value=b"book", timestamp=1_700_000_000_000):
    headers = [("traceparent", b"%d" % timestamp)]
    timestamp = (TIMESTAMP_CREATE_TIME, timestamp)
    return Message(topic="orders", partition=1, offset=offset, key=b"7", value=value, headers=headers, timestamp=timestamp)


def read():
    executions.append("sync")
    app.client[DATABASE].effects.find_one()


@app.once(key="order")
def under_own_key(order, message):
    return handlers_0_4.write([message])


@app.once()
def changing_its_message(message):
    message.set_value(b"used up")
    return handlers_0_4.write([message])


@app.once(same=())
def comparing_nothing(message):
    return handlers_0_4.write([message])


@app.once()
def only_reading(message):
    read()


@app.once(key="order")
def only_reading_under_own_key(order, message):
    read()


CALLS = {
    "resendable message": lambda: under_own_key("order-7", sent(1)),
    "changed message": lambda: changing_its_message(sent(1)),
    "timestamp alone": lambda: comparing_nothing(sent(1)),
    "read": lambda: only_reading(sent(1)),
    "read under a key": lambda: only_reading_under_own_key("order-7", sent(1)),
}


def connect(client):
    app.client = client
    handlers_0_4.connect(client)
