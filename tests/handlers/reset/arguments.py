"""Messages and objects to pass to a handler, and a handler that runs three times."""

from collections import namedtuple
from dataclasses import dataclass

from aiokafka import ConsumerRecord

from saferetry import App
from saferetry.testing import MockClient, make_message
from tests.support.clock import stopped_clock

Record = namedtuple("Record", "topic partition offset key value timestamp")  # as kafka-python's


@dataclass
class Envelope:
    content: object


def confluent_message(key, value):
    message = make_message()
    message.set_key(key)
    message.set_value(value)
    return message


MESSAGES = {
    "confluent-kafka": confluent_message,
    "aiokafka": lambda key, value: ConsumerRecord("t", 0, 0, 1, 0, key, value, None, 0, 0, ()),
    "immutable": lambda key, value: Record("t", 0, 0, key, value, 1),
}


def part_of(message, field):
    part = getattr(message, field)
    return part() if callable(part) else part


class Plain:
    def __init__(self, **members):
        vars(self).update(members)


def run_thrice(work, argument):
    """Return what a handler makes of its argument in each of three attempts."""
    app = App("shop", MockClient(), database="shop")
    seen = []

    @app.once(key="key", same=(), retry_on=TimeoutError)
    def handle(key, given):
        seen.append(work(given))
        if len(seen) < 3:
            raise TimeoutError

    with stopped_clock():
        handle("k", argument)
    return seen
