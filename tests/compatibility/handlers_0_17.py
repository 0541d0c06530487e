"""A service written for 0.17, whose topics have idempotency keys.

Stored documents name this module and its functions: do not move or rename any of them.
"""

import math
from decimal import Decimal

from pydantic import BaseModel

from saferetry import App, Message, header
from saferetry.testing import feed, make_message
from tests.compatibility.handlers_0_2 import DATABASE, executions

app = App("payments", database=DATABASE)


class Card(BaseModel):
    brand: str
    flags: frozenset[str]


class Payment(BaseModel):
    id: str
    account: str
    cents: int
    rate: Decimal
    card: Card
    sent_at: int


def write(payment):
    executions.append("sync")
    app.client[DATABASE].payments.insert_one({"id": payment.id})


@app.topic(
    "payments",
    key="payment.id",
    same=("payment.account", "payment.cents", "payment.rate", "payment.card"),
    keep_days=math.inf,
)
def on_payment(payment: Payment):
    write(payment)


@app.topic(
    "refunds",
    key=header("id"),
    same=lambda message: (message.key(), message.value().cents),
    name="refund",
    keep_days=36_500,
)
def on_refund(message: Message[Payment]):
    write(message.value())


@app.once(key="payment.id", same=("payment.cents", "payment.card"), keep_days=math.inf)
def invoice(payment):
    write(payment)
    return payment.id


def new_payment(sent_at):
    card = Card(brand="visa", flags={"debit", "3ds"})
    return Payment(id="p1", account="a", cents=500, rate="1.0825", card=card, sent_at=sent_at)


def send_payments(sent_at):
    """Feed both topics. Neither has dead letters, so a duplicate that is refused raises."""
    payment = new_payment(sent_at)
    feed(app, "payments", payment)
    feed(app, "refunds", make_message(payment, key="a", headers={"id": "r1"}))


CALLS = {"paths in same": lambda: invoice(new_payment(sent_at=1))}
