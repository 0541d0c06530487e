"""Release 0.17, which has no timers, neither runs them nor raises an alarm about them."""

import datetime as dt
import json

import pytest

from saferetry import App, MongoClient
from saferetry._base.steps import run
from saferetry._outbox.calls.queue import CallQueue
from saferetry._registry import registry_of
from saferetry.testing import drain
from tests.compatibility.upgrade import releases

pytestmark = pytest.mark.history

# Its after-commit function has become a timer of the same name. The call is newer than the timers,
# so the worker has passed them over by the time that it runs.
WORKER = """
import json, sys, saferetry
app = saferetry.App("shop", saferetry.MongoClient(sys.argv[1]))
made = []

@app.after_commit
def expire(order):
    made.append(order)
    app.stop()

app.once(key="order")(lambda order: expire(order))("of 0.17")
app.run()
print(json.dumps([made, app.backlog()["calls"]]))
"""


def test_a_worker_of_0_17_leaves_timers_alone(uri, tmp_path):
    with MongoClient(uri) as client:
        app, fired = App("shop", client), []
        outbox = client.get_default_database().saferetry_outbox

        @app.timer
        def expire(order):
            fired.append(order)

        @app.once(key="order")
        def place(order, delay):
            expire.after(delay, order)

        place("abandoned by a worker", 0)
        registry = registry_of(app)
        run(CallQueue(registry.outbox, registry.functions.values()).claim(["timer:expire"]))
        outbox.update_one({}, {"$set": {"due": dt.datetime(2020, 1, 1, tzinfo=dt.UTC)}})
        place("due", 0)
        place("scheduled", 3_600)
        before = list(outbox.find())

        output = releases.python("-c", WORKER, uri, source=releases.extract("0.17", tmp_path))
        assert json.loads(output) == [["of 0.17"], 1]  # it counts only the claimed one
        assert list(outbox.find()) == before
        drain(app, advance=3_600)
    assert fired == ["abandoned by a worker", "due", "scheduled"]
