"""Timers with each kind of parameter, which a test fires with `drain`."""

import datetime as dt
import functools
import os
from dataclasses import dataclass
from decimal import Decimal

from pydantic import BaseModel

from saferetry import App, MongoClient
from saferetry.testing import drain

client = MongoClient(os.environ["MONGODB_URI"])
db = client.get_database()
app = App(os.environ["TOPIC"], client)


class Order(BaseModel):
    id: str
    total: Decimal


@dataclass
class Slot:
    start: dt.date


def note(*values):
    db.fired.insert_one({"got": repr(values)})


def traced(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@app.timer
def typed(order: Order, slot: Slot | None = None, *, urgent: bool = False):
    note("typed", order, slot, urgent)


@app.timer(name="variadic")
def renamed(first, /, *fees: Decimal, **labels):
    note("variadic", first, fees, labels)


@app.timer
def named_like_our_parameters(delay, self, name, args):
    note("named", delay, self, name, args)


@app.timer
@traced
def decorated(order_id, cents=0):
    note("decorated", order_id, cents)


@app.timer
def count_down(left):
    note("count_down", left)
    if left:
        count_down.after(60, left=left - 1)


@app.once(key="order.id")
def place(order: Order):
    typed.after(10, order)
    typed.after(dt.timedelta(seconds=20), slot=Slot(dt.date(2026, 3, 1)), order=order, urgent=True)
    renamed.after(30, (1, 2), Decimal("1.50"), Decimal(2), first="label")
    named_like_our_parameters.after(40, delay=1, self=2, name=3, args=4)
    decorated.after(50, order.id, cents=500)
    count_down.after(-1, 2)


for _ in range(2):
    place(Order(id="o1", total="20.50"))
for seconds in (0, 9, 1, 45, 5, 3_600):
    drain(app, advance=seconds)
    print(seconds, [each["got"] for each in db.fired.find()], db.saferetry_outbox.count_documents({}))
    db.fired.delete_many({})
