"""Run an idempotent handler in a child process, so that it can be killed or raced."""

import multiprocessing
import time
from typing import Any

import pytest

import saferetry

# Far below the 60 seconds after which the server itself aborts an open transaction.
TIMEOUT_SECONDS = 10.0


def call_in_child_process(uri: str, app_name: str, key: str, barrier: Any, results: Any) -> None:
    """Make one call in a child process, and report the handler's run count and result."""
    client: Any = saferetry.MongoClient(uri)
    app = saferetry.App(app_name, client)
    db = client.get_default_database()
    runs = 0

    @app.once(key="key", same=(), name="handle")
    def handle(key: str) -> str:
        nonlocal runs
        runs += 1
        db.c.insert_one({"key": key})
        db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True)
        time.sleep(0.05)
        db.c.insert_one({"key": key})
        return f"did {key}"

    handle("first")
    for _ in range(2):
        barrier.wait(TIMEOUT_SECONDS)
    runs = 0
    result = handle(key)
    results.put((runs, result))


@pytest.fixture(scope="module")
def processes() -> Any:
    """A multiprocessing context whose processes start in milliseconds."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    return context
