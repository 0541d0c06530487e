"""A process that runs the app of `outbox_worker`, and a second one that consumes its output."""

from __future__ import annotations

import json
import os
import sys
import threading
import traceback
from typing import Any

import saferetry
from saferetry import App
from saferetry._worker.runtime.signals import print_stacks_on_signal
from tests.suites.chaos.modes import MODES
from tests.suites.chaos.outbox_worker import forward
from tests.worker.consumer.worker import Job


def receiving_app(job: Job) -> App:
    """Return an app that numbers the published effects, and tells copies only by their header."""
    client: Any = saferetry.MongoClient(job.uri)
    database = client[job.name]
    app = App(f"{job.name}-receiver", client, database=job.name)

    @app.topic(f"{job.name}.out", key=saferetry.header("saferetry-id"), same=(), **MODES[job.mode])
    def receive(received) -> None:
        for message in received if isinstance(received, list) else [received]:
            effect = json.loads(message.value())
            update = {"$inc": {"count": 1}, "$max": {"next": effect["offset"] + 1}}
            before = database.arrived.find_one_and_update(
                {"_id": effect["partition"]}, update, upsert=True
            ) or {"count": 0}
            database.received.insert_one({"effect": effect, "number": before["count"]})

    return app


def main() -> None:
    job = Job(**json.loads(sys.argv[1]))
    receiver = receiving_app(job)

    def receive() -> None:
        try:
            receiver.run(job.kafka)
        except Exception:  # noqa: BLE001 - the run notices only the end of the process
            traceback.print_exc()
            os._exit(1)

    thread = threading.Thread(target=receive, daemon=True)
    thread.start()
    forward(job)
    receiver.stop()
    thread.join()


if __name__ == "__main__":
    print_stacks_on_signal()
    main()
