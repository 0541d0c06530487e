"""A service written for 0.18, with a timer in each state and a postponed call.

Stored calls name these functions and the classes of their arguments: do not rename any of them.
"""

import datetime as dt
import math
from decimal import Decimal

from pydantic import BaseModel

from saferetry import App
from saferetry.errors import ParkCall, PostponeCall
from tests.compatibility.handlers_0_2 import DATABASE
from tests.compatibility.handlers_0_3 import describe
from tests.compatibility.handlers_0_16 import SLOT
from tests.compatibility.outbox_0_3 import call_provider

REFERENCE = f"{__name__}:app"

app = App("library", database=DATABASE)
outages = set()


class Loan(BaseModel):
    book: str
    fee: Decimal


LOAN = Loan(book="b1", fee="1.50")
# What each timer gets, by its stored name.
ARGUMENTS = {
    "expire": [LOAN, SLOT, ("east", 4), 0],
    "remind": ["reader-1", 3, 7],
    "renew": ["reader-1", 14],
    "fine": [LOAN],
}


def note(timer, *arguments):
    app.client[DATABASE].fired.insert_one({"timer": timer, "arguments": describe(list(arguments))})


@app.timer
def expire(loan: Loan, slot, *, shelf, grace=0):
    note("expire", loan, slot, shelf, grace)


@app.timer(name="remind")
def renamed(reader, /, *days):
    note("remind", reader, *days)


@app.timer(retry_for=math.inf)
def renew(reader, days):
    if "renew" in outages:
        raise ConnectionError("renew")
    note("renew", reader, days)


@app.timer
def fine(loan: Loan):
    if "fine" in outages:
        raise ParkCall("the reader has no account")
    note("fine", loan)


@app.after_commit(retry_for=math.inf)
def order_copy(book, *, idempotency_key=""):
    if "order_copy" in outages:
        raise PostponeCall(600)
    call_provider("order_copy", idempotency_key, book)


@app.once(key="key")
def lend(key):
    expire.after(dt.timedelta(days=3_650), LOAN, SLOT, shelf=("east", 4))
    renew.after(0, "reader-1", days=14)
    fine.after(0, LOAN)
    order_copy("b1")


@app.once(key="key")
def close_desk(key):
    renamed.after(0, "reader-1", 3, 7)
