"""The app that the measured commands load. It uses only public names, so any release can run it."""

import json
import os

from saferetry import App, MongoClient

NAME = os.environ["BENCHMARK_NAME"]  # of the app, its database and its topic

client = MongoClient(os.environ["BENCHMARK_URI"], socketTimeoutMS=60_000)
database = client[NAME]
app = App(NAME, client, database=NAME)


@app.topic(NAME, dead_letters=f"{NAME}.dead", buffer_writes=True)
def on_order(message):
    if message.value() == b"stop":
        app.stop()
    else:
        database.orders.insert_one(json.loads(message.value()))


@app.after_commit
def send_receipt(order, address, *, cents):
    pass


@app.once(key="refund_id")
def refund(refund_id, cents):
    send_receipt(refund_id, "søren.kierkegaard@example.com", cents=cents)
    return {"state": "refunded", "cents": cents}
