"""The demo's failure scenarios. Each runs the same code with PyMongo and with saferetry."""

import os
import signal
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import get_context
from typing import Any, Literal

import pymongo
from pymongo import InsertOne, UpdateOne
from pymongo.database import Database
from pymongo.errors import AutoReconnect

import saferetry
from saferetry._tools.lab.process import LabError
from saferetry._tools.lab.proxy import Proxy

Library = Literal["PyMongo", "saferetry"]

_DELIVERY_TIMEOUT = 60.0  # seconds


class Shop:
    """The example application's database access, through either PyMongo or saferetry.

    Attributes:
        client: The chosen library's `MongoClient`.
        db: The URI's default database.
        once: saferetry's `@app.once`, or a no-op decorator with PyMongo.
        after_commit: Likewise for `@app.after_commit`.
    """

    def __init__(self, uri: str, library: Library) -> None:
        self._arguments = (uri, library)
        self.client: pymongo.MongoClient[dict[str, Any]]
        self.once: Callable[..., Callable[[Any], Any]]
        self.after_commit: Callable[..., Callable[[Any], Any]]
        self._app: saferetry.App | None = None
        if library == "saferetry":
            no_timeout = saferetry.Settings(socket_timeout_ms=0)  # unless the URI has one
            self.client = saferetry.MongoClient(uri, saferetry=no_timeout)
            self._app = saferetry.App("shop", self.client)
            self.once = self._app.once
            self.after_commit = self._app.after_commit
        else:
            self.client = pymongo.MongoClient(uri)
            self.once = self.after_commit = lambda **_options: lambda function: function
        self.db = self.client.get_default_database()

    def finish_calls(self) -> None:
        """Run the pending after-commit calls. With PyMongo they have run at once."""
        if self._app is None:
            return
        worker = threading.Thread(target=self._app.run, daemon=True)
        worker.start()
        deadline = time.monotonic() + _DELIVERY_TIMEOUT
        while worker.is_alive():
            if not self._app.backlog()["calls"] or time.monotonic() > deadline:
                self._app.stop()
            worker.join(0.1)

    def __reduce__(self) -> tuple[type[Shop], tuple[str, Library]]:
        """Pickle only the constructor arguments, so that a child process creates its own client."""
        return Shop, self._arguments


@dataclass(frozen=True, slots=True)
class Scenario:
    """A failure to provoke, and how to check its effect on the database.

    Attributes:
        run: Runs the scenario on a shop that connects through the given proxy. The function's
            docstring is the title, and its name identifies the scenario in the JSON report.
        count: Reads the resulting value from the database.
        expected: The correct result of `count`.
        outcome: A template that describes the result. `{count}` is the value as a number, and
            `{times}` as a frequency such as "once" or "twice".
        uri_options: Options to append to the client's URI.
    """

    run: Callable[[Shop, Proxy], None]
    count: Callable[[Database[dict[str, Any]]], int]
    expected: int
    outcome: str
    uri_options: str = ""

    @property
    def title(self) -> str:
        """The one-line description that the demo prints."""
        return self.run.__doc__ or ""


@dataclass(frozen=True, slots=True)
class ConsumerRecord:
    """A message as kafka-python returns it, so that the demo needs no broker."""

    topic: str
    partition: int
    offset: int
    key: str
    value: bytes = b"paid"
    timestamp: int = 0


def try_three_times(call: Callable[[], object]) -> None:
    """Retry `call` after network errors, as many applications do when PyMongo gives up."""
    for _ in range(2):
        try:
            call()
        except AutoReconnect:
            continue
        return
    call()


@contextmanager
def lost_replies(proxy: Proxy, command: str, times: int) -> Iterator[None]:
    """Let the server execute `command`, but drop its next `times` replies.

    Raises:
        LabError: The block ended without that many replies being dropped.
    """
    proxy.arm(command=command, times=times)
    yield
    if proxy.hits != times:
        raise LabError(f"expected to drop {times} replies, but dropped {proxy.hits}")


def pay(shop: Shop, proxy: Proxy) -> None:
    """A payment is inserted, but the reply is lost."""
    with lost_replies(proxy, "insert", 2):  # PyMongo itself retries once
        try_three_times(lambda: shop.db.payments.insert_one({"order": 7, "amount": 100}))


def sell_a_ticket(shop: Shop, proxy: Proxy) -> None:
    """A ticket sale is counted with $inc, but the reply is lost."""
    shop.db.concerts.insert_one({"_id": "friday", "sold": 0})
    with lost_replies(proxy, "update", 2):
        try_three_times(
            lambda: shop.db.concerts.update_one({"_id": "friday"}, {"$inc": {"sold": 1}})
        )


def order_through_a_slow_network(shop: Shop, proxy: Proxy) -> None:
    """An order reaches the server after the client's socket timeout."""
    # The delay exceeds the socket timeout.
    proxy.arm(command="insert", mode="delay", delay=1.5, times=5)
    try_three_times(lambda: shop.db.orders.insert_one({"order": 7}))


def pay_interest(shop: Shop, proxy: Proxy) -> None:
    """update_many adds interest to all accounts, but the reply is lost."""
    shop.db.accounts.insert_many([{"balance": 1000} for _ in range(5)])
    with lost_replies(proxy, "update", 1):  # PyMongo itself never retries update_many
        try_three_times(lambda: shop.db.accounts.update_many({}, {"$inc": {"balance": 10}}))


def crash_and_redeliver(handle: Callable[[Shop, bool], None], shop: Shop) -> None:
    """Handle a message in a process that kills itself, and then in this one."""
    consumer = get_context("spawn").Process(target=handle, args=(shop, True))
    consumer.start()
    consumer.join()
    if consumer.exitcode != -signal.SIGKILL:
        raise LabError(
            f"expected the consumer to be killed, but it exited with status {consumer.exitcode}"
        )
    handle(shop, False)  # the message was never acknowledged, so it is redelivered


def ship_and_be_killed(shop: Shop, _proxy: Proxy) -> None:
    """A consumer crashes halfway through a message, which is redelivered."""
    crash_and_redeliver(ship, shop)


def ship(shop: Shop, crash: bool) -> None:  # noqa: FBT001 - Process passes it positionally
    """Handle the message for order 7. With `crash`, kill the process between the two writes."""

    @shop.once(key="order")
    def on_order(order: int) -> None:
        shop.db.parcels.insert_one({"order": order})
        if crash:
            os.kill(os.getpid(), signal.SIGKILL)
        shop.db.stock.update_one({"_id": "book"}, {"$inc": {"left": -1}})

    on_order(7)


def credit_and_be_killed(shop: Shop, _proxy: Proxy) -> None:
    """A consumer loop crashes after the bulk write for a poll of 500, and then polls 600."""
    crash_and_redeliver(consume_payments, shop)


def consume_payments(shop: Shop, crash: bool) -> None:  # noqa: FBT001 - as for `ship`
    """Handle one poll. With `crash`, kill the process before it would commit the offsets."""

    @shop.once()
    def credit(messages: list[ConsumerRecord]) -> None:
        shop.db.accounts.bulk_write(
            [UpdateOne({"_id": each.key}, {"$inc": {"paid": 1}}, upsert=True) for each in messages]
        )

    offsets = range(500 if crash else 600)  # 100 more arrive during the restart
    credit([ConsumerRecord("payments", 0, offset, key=f"account-{offset}") for offset in offsets])
    if crash:
        os.kill(os.getpid(), signal.SIGKILL)


def confirm_and_be_killed(shop: Shop, _proxy: Proxy) -> None:
    """A consumer crashes between storing an order and sending its confirmation."""
    crash_and_redeliver(confirm, shop)


def confirm(shop: Shop, crash: bool) -> None:  # noqa: FBT001 - Process passes it positionally
    """Store order 7 unless it exists. With `crash`, kill the process just before the email."""

    @shop.after_commit(lease=1)
    def send_confirmation(order: int) -> None:
        if crash:
            os.kill(os.getpid(), signal.SIGKILL)
        shop.db.emails.insert_one({"order": order})  # simulates the mail server

    @shop.once(key="order")
    def place(order: int) -> None:
        if not shop.db.orders.find_one({"order": order}):
            shop.db.orders.insert_one({"order": order})
            send_confirmation(order)

    place(7)
    shop.finish_calls()


def refund_in_two_consumers(shop: Shop, _proxy: Proxy) -> None:
    """Two consumers process the same message concurrently."""

    @shop.once(key="order")
    def refund(order: int) -> None:
        if not shop.db.refunds.find_one({"order": order}):
            time.sleep(0.2)  # simulates a call to the bank
            shop.db.refunds.insert_one({"order": order})

    with ThreadPoolExecutor() as consumers:
        list(consumers.map(refund, [7, 7]))


def reset_and_add(shop: Shop, proxy: Proxy) -> None:
    """An ordered bulk write sets n to 0 and then adds 5, but one reply is lost."""
    shop.db.points.insert_one({"_id": "ann", "n": 0})
    with lost_replies(proxy, "update", 1):
        shop.db.points.bulk_write(
            [
                UpdateOne({"_id": "ann"}, {"$set": {"n": 0}}),
                UpdateOne({"_id": "ann"}, {"$inc": {"n": 5}}),
            ]
        )


def order_through_a_load_balancer(shop: Shop, proxy: Proxy) -> None:
    """A load balancer closes every third new connection during ten bulk writes."""
    proxy.arm(mode="refuse_new", every=3)
    for order in range(10):
        time.sleep(0.01)  # exceeds maxIdleTimeMS, which forces a new connection
        shop.db.orders.bulk_write(
            [
                InsertOne({"_id": order, "items": 0}),
                UpdateOne({"_id": order}, {"$inc": {"items": 1}}),
                InsertOne({"order": order, "item": "book"}),
            ]
        )


def ask_again(shop: Shop, _proxy: Proxy) -> None:
    """A customer resends a request because the response was lost."""

    @shop.once(key="request")
    def buy_voucher(request: str) -> str:
        code = uuid.uuid4().hex
        shop.db.vouchers.insert_one({"request": request, "code": code})
        return code

    for _ in range(2):  # the first response never reaches the customer
        shop.db.answers.insert_one({"code": buy_voucher("ann/1")})


SCENARIOS = (
    Scenario(
        pay,
        count=lambda db: db.payments.count_documents({}),
        expected=1,
        outcome="the customer was charged {times}",
    ),
    Scenario(
        sell_a_ticket,
        count=lambda db: db.concerts.distinct("sold")[0],
        expected=1,
        outcome="the sale was counted {times}",
    ),
    Scenario(
        order_through_a_slow_network,
        count=lambda db: db.orders.count_documents({}),
        expected=1,
        outcome="the order was stored {times}",
        uri_options="&socketTimeoutMS=1000",
    ),
    Scenario(
        pay_interest,
        count=lambda db: (db.accounts.distinct("balance")[0] - 1000) // 10,
        expected=1,
        outcome="interest was added {times}",
    ),
    Scenario(
        ship_and_be_killed,
        count=lambda db: db.parcels.count_documents({}),
        expected=1,
        outcome="the parcel was sent {times}",
    ),
    Scenario(
        refund_in_two_consumers,
        count=lambda db: db.refunds.count_documents({}),
        expected=1,
        outcome="the customer was refunded {times}",
    ),
    Scenario(
        confirm_and_be_killed,
        count=lambda db: db.emails.count_documents({}),
        expected=1,
        outcome="confirmations sent: {count}",
    ),
    Scenario(
        credit_and_be_killed,
        count=lambda db: db.accounts.count_documents({"paid": 1}),
        expected=600,
        outcome="{count} of 600 payments were credited exactly once",
    ),
)
EXTRA_SCENARIOS = (
    Scenario(
        reset_and_add,
        count=lambda db: db.points.distinct("n")[0],
        expected=5,
        outcome="n is {count}",
    ),
    Scenario(
        order_through_a_load_balancer,
        count=lambda db: db.orders.count_documents({"item": "book"}),
        expected=10,
        outcome="{count} orders are complete",
        uri_options="&maxIdleTimeMS=1",
    ),
    Scenario(
        ask_again,
        count=lambda db: len(db.answers.distinct("code")),
        expected=1,
        outcome="the voucher was sold {times}",
    ),
)
