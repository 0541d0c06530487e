"""Whether an app's consumers are running, which tells a neighbour from an app's former name.

Each worker notes itself in the document of one of its topics, in `saferetry_progress`:

    {_id: {app, topic}, running: [{worker: <random>, until: <date>}]}

A worker that stops removes its notes, and those of one that crashes expire.
"""

import datetime as dt
import secrets
import threading
from contextlib import suppress

from pymongo.errors import PyMongoError

from saferetry._base import clock
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyCollection
from saferetry._worker.consumer.offsets.store import Document, progress_of
from saferetry._worker.runtime.background import in_background
from saferetry._worker.runtime.blocking import StepRunner

# All durations are in seconds.
_INTERVAL = 60.0
_LIFETIME = 300.0  # allows for a missed note, and for clocks that differ
_MAX_NOTES = 20


def keep_presence(
    collection: AnyCollection,
    app: str,
    topic: str,
    run_steps: StepRunner,
    stopping: threading.Event,
) -> None:
    """Show that this worker runs, until `stopping` is set. This needs a thread of its own."""
    worker = secrets.token_hex(8)

    def write(update: Document, *, upsert: bool) -> None:
        def steps() -> Steps[None]:
            query = {"_id": {"app": app, "topic": topic}}
            yield lambda: collection.find_one_and_update(query, update, ["_id"], upsert=upsert)

        with suppress(PyMongoError):  # the partitions report an outage
            run_steps(in_background(steps()))

    while True:
        note = {"worker": worker, "until": _date(clock.since_epoch() + _LIFETIME)}
        notes = {"running": {"$each": [note], "$slice": -_MAX_NOTES}}
        write({"$push": notes, "$setOnInsert": {"row": 0}}, upsert=True)
        if stopping.wait(_INTERVAL):
            break
    write({"$pull": {"running": {"worker": worker}}}, upsert=False)


def is_running(collection: AnyCollection, app: str) -> Steps[bool]:
    """Return whether any consumer of an app has recently noted itself."""
    query = {**progress_of(app), "running.until": {"$gt": _date(clock.since_epoch())}}
    return (yield lambda: collection.find_one(query, ["_id"])) is not None


def _date(seconds: float) -> dt.datetime:
    return dt.datetime.fromtimestamp(seconds, dt.UTC)
