"""A topic of payments with `key=`, for tests that feed it in each mode."""

import functools
import json
from collections import Counter

import pytest
from pydantic import BaseModel

from saferetry import events
from saferetry.testing import feed_async, make_message
from tests.support.driving import done

MODES = {
    "single": {},
    "shared": {"max_batch_size": 20},
    "list": {"batch": True},
    "buffered": {"buffer_writes": True},
}
each_mode = pytest.mark.parametrize("mode", MODES)


class Payment(BaseModel):
    id: str | None = None
    cents: int = 500
    account: str = "a"
    sent_at: int = 0


def payment(id, cents=500, *, partition=0, headers=None, **fields):  # noqa: A002
    """Return a message whose payload is a `Payment`."""
    payload = json.dumps({"id": id, "cents": cents, **fields})
    return make_message(payload, partition=partition, headers=headers)


class Ledger:
    """Defines the handler, which inserts one row for each payment that it gets.

    Attributes:
        calls: What each call has got, as a list in every mode.
        before_write: Is awaited with each element before its row is inserted.
        after_write: Is awaited with each element after its row was inserted. It may raise.
        events: How often each kind of event was emitted.
    """

    def __init__(self, service, mode):
        self.service = service
        self.mode = mode
        self.calls = []
        self.before_write = None
        self.after_write = None
        self.events = Counter()

    def define(self, topic="payments", *, takes=Payment, writes=lambda _: True, **options):
        """Register the handler, in place of an earlier one for the topic, as a deployment does."""
        is_list = self.mode == "list"

        async def on_payment(payment):
            elements = payment if is_list else [payment]
            self.calls.append(list(elements))
            for element in filter(writes, elements):
                if self.before_write is not None:
                    await self.before_write(element)
                row = {"id": getattr(element, "id", None), "cents": getattr(element, "cents", None)}
                await done(self.service.db.c.insert_one(row))
                if self.after_write is not None:
                    await self.after_write(element)

        if takes is not None:
            on_payment.__annotations__["payment"] = list[takes] if is_list else takes
        defaults = {"key": "payment.id", "same": ("payment.cents",)}
        if "on_failure" in options:
            options["on_failure"] = self.service.api.function(options["on_failure"])
        else:
            defaults["dead_letters"] = "dead"
        app = self.service.app
        topics = app._registry.topics
        topics[:] = [each for each in topics if each.name != topic]
        decorate = app.topic(topic, **{**defaults, **MODES[self.mode], **options})
        return decorate(self.service.api.function(on_payment))

    async def feed(self, *messages, topic="payments"):
        """Process messages, and return the dead letters."""
        stop = events.listen(functools.partial(_count, self.events, self.service.app.name))
        try:
            return await feed_async(self.service.app, topic, *messages)
        finally:
            stop()

    def fail_at(self, is_bad, error=ValueError):
        """Let the handler raise after it has written the row of such a payment."""

        async def check(element):
            if is_bad(element):
                raise error

        self.after_write = check

    @property
    def rows(self):
        """The IDs in the committed rows, sorted."""
        return self.service.stored("id")

    @property
    def keys(self):
        """The recorded keys, sorted."""
        return sorted(record["_id"]["key"] for record in self.service.records.find())


@pytest.fixture
def mode():
    """The mode of a test without `each_mode`."""
    return "shared"


@pytest.fixture
def ledger(service, mode):
    return Ledger(service, mode)


def _count(counter, app, event):
    if event.app == app:
        counter[event.kind] += 1
