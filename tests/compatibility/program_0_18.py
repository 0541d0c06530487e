"""A service that runs unchanged on 0.18 and on this release, and notes which one did the work."""

import json
import sys
import threading

from confluent_kafka import TIMESTAMP_CREATE_TIME, Message
from pydantic import BaseModel

import saferetry

role, uri, name, member, kafka = sys.argv[1:]
client = saferetry.MongoClient(uri)
db = client.get_database()
app = saferetry.App(name, client)
stopping = threading.Event()


class Order(BaseModel):
    number: int


@app.after_commit
def send_mail(order: Order, *, idempotency_key: str = "") -> None:
    db.mails.insert_one({"value": str(order.number), "key": idempotency_key})


@app.timer
def expire(order: Order, *, is_final: bool = False) -> None:
    """Fires twice for each order: the handler sets it, and then it sets itself."""
    db.expiries.insert_one({"number": order.number, "is_final": is_final})
    if not is_final:
        expire.after(0.1, order, is_final=True)


def apply(number):
    expire.after(0, Order(number=number))
    app.publish(f"{name}.placed", Order(number=number))
    send_mail(Order(number=number))
    db.effects.insert_one({"value": str(number), "member": member, "source": saferetry.__file__})


@app.once()
def on_batch(messages):
    for message in messages:
        apply(int(message.value()))


def on_order(message: saferetry.Message[int]) -> None:
    apply(message.value())


def polled(number):
    return Message(topic=name, partition=0, offset=number, value=b"%d" % number, timestamp=(TIMESTAMP_CREATE_TIME, 1))


def call_every_job():
    """Pass each job in a batch with those before it, so that members repeat and race each other's overlapping batches."""
    number = 0
    while not stopping.is_set():
        if db.jobs.find_one({"_id": number}):
            on_batch([polled(each) for each in range(max(0, number - 1 - int(member)), number + 1)])
            db.results.insert_one({"value": str(number), "member": member})
            number += 1
        else:
            stopping.wait(0.005)


if role == "consumer":
    app.topic(name, value=json.loads, max_batch_size=3, buffer_writes=True)(on_order)
else:
    threading.Thread(target=call_every_job).start()
try:
    app.run(json.loads(kafka))
finally:
    stopping.set()
