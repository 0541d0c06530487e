"""A WSGI application that uses its client at startup, before uWSGI forks the workers."""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
import time
from pathlib import Path

from pymongo.monitoring import CommandListener
from pymongo.synchronous.monitor import _shutdown_resources

from saferetry import App, MongoClient


class SessionLog(CommandListener):
    """Creates a file named `SESSION.PROCESS` in the working directory for each session's user."""

    def started(self, event):
        if session := event.command.get("lsid"):
            Path(f"{session['id'].hex()}.{os.getpid()}").touch()

    def succeeded(self, event):
        pass

    def failed(self, event):
        pass


client = MongoClient(os.environ["SHOP_URI"], socketTimeoutMS=60_000, event_listeners=[SessionLog()])
orders = client.get_default_database().orders
app = App("shop", client)
# Each request waits for the others, so that every thread of every worker gets one.
all_threads = multiprocessing.get_context("fork").Barrier(int(os.environ["SHOP_THREADS"]))


def insert_order(order_id):
    orders.insert_one({"_id": order_id, "worker": os.getpid()})


@app.once(key="order_id")
def place_order(order_id):
    insert_order(order_id)


def application(environ, start_response):
    view = {"/plain": insert_order, "/handler": place_order}[environ["PATH_INFO"]]
    all_threads.wait(timeout=60)
    view(environ["QUERY_STRING"])
    start_response("201 Created", [("Content-Length", "0")])
    return []


orders.create_index("worker")
place_order("warm-up")
orders.delete_one({"_id": "warm-up"})
background_threads = set(threading.enumerate()) - {threading.current_thread()}

# A thread that waits on a lock during the fork crashes a worker, but only in about one of 20 runs.
for _ in range(20):
    time.sleep(0.005)
    innermost = {frame.f_code for frame in sys._current_frames().values()}
    assert threading.Condition.wait.__code__ not in innermost

# uWSGI forks without holding the GIL. If another thread holds it then, the worker waits for it
# forever, before it runs any Python. The threads therefore end here, as at the driver's exit,
# while the client stays open and keeps the sessions that the workers must not share.
_shutdown_resources()
for thread in background_threads:
    thread.join()
assert threading.active_count() == 1
