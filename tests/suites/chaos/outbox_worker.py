"""A process of the outbox's chaos run, with a consumer and a relay.

It numbers messages like `tests.worker.consumer.worker`, and publishes each effect. Its ID is new in
every attempt, so a message from an attempt that was rolled back matches no document.
"""

from __future__ import annotations

import json
import signal
import sys
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from confluent_kafka import Producer

import saferetry
from saferetry import App
from saferetry._worker.runtime.signals import print_stacks_on_signal
from tests.suites.chaos.modes import MODES, write_unread, writes_without_reading
from tests.suites.chaos.outbox_calls import add_webhooks
from tests.suites.chaos.outbox_timers import add_timers
from tests.worker.consumer.worker import Job, keep_reporting

CONTROL = "control"  # the mode that produces in the handler, without the outbox

BEFORE_TRANSACTION = "before its Kafka transaction"
BEFORE_COMMIT = "before its Kafka commit"
AFTER_COMMIT = "after its Kafka commit"

_ROLLBACK_INTERVAL = 1_000  # messages of a partition
_ROLLBACKS = (1, 20)  # within it; the second message has a webhook and a timer


class RollbackError(Exception):
    """Fails an attempt after it has published."""


def trapped_producer(member: Path) -> type[Producer]:
    """Return a producer that suspends its process at a moment for which a trap file exists."""

    def spring(moment: str) -> None:
        with suppress(FileNotFoundError):
            member.with_name(moment).rename(member.with_suffix(".trapped"))
            signal.raise_signal(signal.SIGSTOP)

    class TrappedProducer(Producer):
        def begin_transaction(self) -> None:
            spring(BEFORE_TRANSACTION)
            super().begin_transaction()

        def commit_transaction(self, timeout: float = -1) -> None:
            spring(BEFORE_COMMIT)
            super().commit_transaction(timeout)
            spring(AFTER_COMMIT)

    return TrappedProducer


def write_effects(database: Any, messages) -> list[dict[str, Any]]:
    """Give the messages their partition's next numbers, and return the stored effects."""
    partition = messages[0].partition()
    before = database.counters.find_one_and_update(
        {"_id": partition}, {"$inc": {"count": len(messages)}}, upsert=True
    ) or {"count": 0}
    effects = [
        {"_id": uuid.uuid4().hex, "partition": partition, "offset": each.offset(), "number": number}
        for number, each in enumerate(messages, start=before["count"])
    ]
    database.effects.insert_many(effects)
    return effects


def forward(job: Job) -> None:
    """Run the app until a signal ends it."""
    client: Any = saferetry.MongoClient(job.uri)
    app = App(job.name, client, database=job.name)
    options = MODES["together" if job.mode == CONTROL else job.mode]
    publish: Any = app.publish
    if job.mode == CONTROL:
        publish = Producer({**job.kafka, "enable.idempotence": True, "log_level": 0}).produce
    member = Path(job.assignment)
    record_webhook = add_webhooks(app, member.parent)
    set_timer = add_timers(app, client[job.name], member.parent)
    rolled_back = set()

    @app.topic(job.name, retry_on=RollbackError, **options)
    def handle(received) -> None:
        messages = received if isinstance(received, list) else [received]
        if writes_without_reading(job.mode, messages[0]):
            effects = [write_unread(client[job.name], received, member.parent)]
        else:
            effects = write_effects(client[job.name], messages)
        for effect in effects:
            publish(f"{job.name}.out", json.dumps(effect), key=str(effect["partition"]))
            record_webhook(effect)
            set_timer(effect)
            position = (effect["partition"], effect["offset"])
            if effect["offset"] % _ROLLBACK_INTERVAL in _ROLLBACKS and position not in rolled_back:
                rolled_back.add(position)
                raise RollbackError

    keep_reporting(app, job.assignment)
    with patch("saferetry._worker.kafka.clients.Producer", trapped_producer(member)):
        app.run(job.kafka)


if __name__ == "__main__":
    print_stacks_on_signal()
    forward(Job(**json.loads(sys.argv[1])))
