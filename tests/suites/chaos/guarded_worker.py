"""A process of the rollback run: it forwards messages like `outbox_worker`, but looks first.

Its handler decides by what it reads, as ordinary handlers do. With data that is never rolled back,
no guard fires, so every message must have its effect and no process may exit.
"""

from __future__ import annotations

import json
import logging
import sys
from pathlib import Path
from typing import Any

from pymongo.errors import DuplicateKeyError

import saferetry
from saferetry import App, Settings, events
from saferetry._worker.runtime.signals import print_stacks_on_signal
from tests.suites.chaos.modes import MODES, write_unread, writes_without_reading
from tests.suites.chaos.outbox_worker import write_effects
from tests.worker.consumer.worker import Job, keep_reporting

RETRY_BUDGET_MS = 2_000
COLLECTIONS = ("cancellations", "reservations", "receipts", "customers")
# Files that show what the handlers have met.
SAW_CANCELLATION = "saw-cancellation"
SAW_RESERVATION = "saw-reservation"
OUTLASTED_BUDGET = "outlasted-budget"

_CUSTOMER_INTERVAL = 20  # messages of a partition


class OutOfTurnError(Exception):
    """The partition's counter is not at this message. It ends the process."""


def position_id(partition: int, offset: int) -> str:
    """Return the `_id` of a message's reservation and receipt."""
    return f"{partition}/{offset}"


def is_wanted(database: Any, message, folder: Path) -> bool:
    """Apply a guard of each kind: one that reads, catches a duplicate, raises, or is rejected."""
    partition, offset = message.partition(), message.offset()
    if database.cancellations.find_one({"_id": partition}):
        (folder / SAW_CANCELLATION).touch()
        return False
    # In the other partitions, a message that has taken effect gets as far as the guards below.
    if partition % 2:
        try:
            database.reservations.insert_one({"_id": position_id(partition, offset)})
        except DuplicateKeyError:
            (folder / SAW_RESERVATION).touch()
            return False
    if offset % _CUSTOMER_INTERVAL == 0:
        try:
            database.customers.insert_one({"_id": partition})
        except DuplicateKeyError:
            database.customers.update_one({"_id": partition}, {"$set": {"seen": offset}})
    turn = {"_id": partition, "count": offset}
    if offset and not database.counters.update_one(turn, {"$set": {"at": offset}}).matched_count:
        raise OutOfTurnError(position_id(partition, offset))
    database.receipts.insert_one({"_id": position_id(partition, offset)})
    return True


def forward(job: Job) -> None:
    """Run the app until a signal ends it."""
    settings = Settings(retry_ms=RETRY_BUDGET_MS, handler_retry_ms=RETRY_BUDGET_MS)
    client: Any = saferetry.MongoClient(job.uri, socketTimeoutMS=3_000, saferetry=settings)
    app = App(job.name, client, database=job.name)
    database = client[job.name]
    folder = Path(job.assignment).parent

    @app.topic(job.name, **MODES[job.mode])
    def handle(received) -> None:
        messages = received if isinstance(received, list) else [received]
        if writes_without_reading(job.mode, messages[0]):
            effects = [write_unread(database, received, folder)]
        elif is_wanted(database, messages[0], folder):
            effects = write_effects(database, messages)
        else:
            effects = []
        for effect in effects:
            app.publish(f"{job.name}.out", json.dumps(effect), key=str(effect["partition"]))

    def note_pause(event: events.Event) -> None:
        if event.kind == "paused" and event.seconds * 1000 >= RETRY_BUDGET_MS:
            (folder / OUTLASTED_BUDGET).touch()

    events.listen(note_pause)
    keep_reporting(app, job.assignment)
    app.run(job.kafka, workers=2)


if __name__ == "__main__":
    print_stacks_on_signal()
    logging.basicConfig(format="%(asctime)s %(message)s")
    forward(Job(**json.loads(sys.argv[1])))
