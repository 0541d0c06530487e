"""A worker's timers: one succeeds, one fails once, one is parked and released, one is far off, and one is rolled back."""

import os
import threading
import time
from collections import Counter

from pymongo.monitoring import CommandListener

from saferetry import App, MongoClient
from saferetry.errors import ParkCall


class Writes(CommandListener):
    """Counts the commands that belong to a transaction. The worker's polls depend on the time."""

    count = 0

    def started(self, event):
        self.count += "autocommit" in event.command

    def succeeded(self, event):
        pass

    def failed(self, event):
        pass


writes = Writes()
client = MongoClient(os.environ["MONGODB_URI"], event_listeners=[writes])
db = client.get_database()
app = App(os.environ["TOPIC"], client)
attempts = Counter()


@app.after_commit
def send_mail(order):
    db.mails.insert_one({"order": order})


@app.timer
def expire(order):
    attempts[order] += 1
    db.expired.insert_one({"order": order})
    send_mail(order)
    if attempts[order] == 1 and order == "fails once":
        raise ValueError(order)
    if attempts[order] == 1 and order == "parked":
        raise ParkCall(order)


@app.once(key="order")
def place(order, delay):
    expire.after(delay, order)
    if order == "rolled back":
        raise ValueError(order)


def report_when(parked):
    """Wait until the outbox has only the far timer and the parked ones."""
    while db.saferetry_outbox.count_documents({}) != 1 + parked or app.backlog()["parked"] != parked:
        time.sleep(0.05)
    backlog = app.backlog()
    print({name: backlog[name] for name in ("calls", "parked", "scheduled")})
    for name in ("expired", "mails"):
        print(name, sorted(each["order"] for each in db[name].find()))


for name in ("expired", "mails"):
    db.create_collection(name)
for order, delay in {"succeeds": 0, "fails once": 0, "parked": 0, "far off": 3_600, "rolled back": 0}.items():
    try:
        place(order, delay)
    except ValueError as exc:
        print("raised", exc)

worker = threading.Thread(target=app.run)
worker.start()
try:
    report_when(parked=1)
    print("released", app.retry_parked())
    report_when(parked=0)
finally:
    app.stop()
    worker.join()
print("cost of transactions:", writes.count)
