"""What can happen to a write, in scenes: the same code runs with PyMongo and with saferetry."""

from __future__ import annotations

import os
import signal
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import get_context
from typing import Any

import pymongo
from pymongo import InsertOne, UpdateOne
from pymongo.database import Database
from pymongo.errors import AutoReconnect

import saferetry
from saferetry._demo.process import LabError
from saferetry._demo.proxy import Proxy


class Shop:
    """A shop's database, reached with PyMongo or with saferetry.

    Attributes:
        client: PyMongo's `MongoClient`, or saferetry's.
        db: the database.
        once: saferetry's `@app.once`; with PyMongo it leaves a function as it is.
    """

    def __init__(self, uri: str, way: str) -> None:
        self._arguments = uri, way
        self.client: pymongo.MongoClient[dict[str, Any]]
        self.once: Callable[..., Callable[[Any], Any]]
        if way == "saferetry":
            self.client = saferetry.MongoClient(uri)
            self.once = saferetry.App("shop", self.client).once
        else:
            self.client = pymongo.MongoClient(uri)
            self.once = lambda **_key: lambda function: function
        self.db = self.client.get_default_database()

    def __reduce__(self) -> tuple[Any, ...]:
        """Let another process connect anew."""
        return Shop, self._arguments


@dataclass(frozen=True, slots=True)
class Scene:
    """One thing that goes wrong.

    Attributes:
        play: lets it happen, to a shop whose client is behind this network; its docstring is the scene's title.
        count: gets from the database what came of it.
        right: the right number.
        outcome: the number in words: `{times}` is "once" or "twice", `{count}` a figure.
        options: what the client's URI says besides.
    """

    play: Callable[[Shop, Proxy], None]
    count: Callable[[Database[dict[str, Any]]], int]
    right: int
    outcome: str
    options: str = ""

    @property
    def title(self) -> str:
        """What happens."""
        return self.play.__doc__ or ""


def try_three_times(call: Callable[[], object]) -> None:
    """Do as many applications do where PyMongo gives up."""
    for _ in range(2):
        try:
            call()
        except AutoReconnect:
            continue
        return
    call()


@contextmanager
def lost_replies(network: Proxy, command: str, times: int) -> Iterator[None]:
    """Let the server execute the next commands of this name, and nobody hear of it."""
    network.arm(command=command, times=times)
    yield
    if network.hits != times:
        raise LabError(f"{network.hits} replies were lost, not {times}")


def pay(shop: Shop, network: Proxy) -> None:
    """A payment is stored, but the network loses the reply."""
    with lost_replies(network, "insert", 2):  # PyMongo itself tries twice
        try_three_times(lambda: shop.db.payments.insert_one({"order": 7, "amount": 100}))


def sell_a_ticket(shop: Shop, network: Proxy) -> None:
    """A ticket is counted with $inc, but the network loses the reply."""
    shop.db.concerts.insert_one({"_id": "friday", "sold": 0})
    with lost_replies(network, "update", 2):
        try_three_times(
            lambda: shop.db.concerts.update_one({"_id": "friday"}, {"$inc": {"sold": 1}})
        )


def order_through_a_slow_network(shop: Shop, network: Proxy) -> None:
    """An order reaches the server so late that its client has stopped waiting."""
    network.arm(
        command="insert", mode="delay", delay=1.5, times=5
    )  # longer than the socket timeout
    try_three_times(lambda: shop.db.orders.insert_one({"order": 7}))


def pay_interest(shop: Shop, network: Proxy) -> None:
    """update_many adds interest to all accounts, and the connection breaks."""
    shop.db.accounts.insert_many([{"balance": 1000} for _ in range(5)])
    with lost_replies(network, "update", 1):  # PyMongo itself never tries an update_many again
        try_three_times(lambda: shop.db.accounts.update_many({}, {"$inc": {"balance": 10}}))


def ship_and_be_killed(shop: Shop, _network: Proxy) -> None:
    """A process dies half way through a message, which is delivered again."""
    consumer = get_context("spawn").Process(target=ship, args=(shop, True))
    consumer.start()
    consumer.join()
    ship(shop, is_killed=False)  # nobody has confirmed the message, so it is delivered again


def ship(shop: Shop, is_killed: bool) -> None:  # noqa: FBT001 - a process gets its arguments by position
    """Handle the message that order 7 has been made."""

    @shop.once(key="order")
    def on_order(order: int) -> None:
        shop.db.parcels.insert_one({"order": order})
        if is_killed:
            os.kill(os.getpid(), signal.SIGKILL)
        shop.db.stock.update_one({"_id": "book"}, {"$inc": {"left": -1}})

    on_order(7)


def refund_in_two_consumers(shop: Shop, _network: Proxy) -> None:
    """Two consumers get the same message at once."""

    @shop.once(key="order")
    def refund(order: int) -> None:
        if not shop.db.refunds.find_one({"order": order}):
            time.sleep(0.2)  # ask the bank
            shop.db.refunds.insert_one({"order": order})

    with ThreadPoolExecutor() as consumers:
        list(consumers.map(refund, [7, 7]))


def reset_and_add(shop: Shop, network: Proxy) -> None:
    """An ordered bulk sets n to 0, then adds 5; the network loses one reply."""
    shop.db.points.insert_one({"_id": "ann", "n": 0})
    with lost_replies(network, "update", 1):
        shop.db.points.bulk_write(
            [
                UpdateOne({"_id": "ann"}, {"$set": {"n": 0}}),
                UpdateOne({"_id": "ann"}, {"$inc": {"n": 5}}),
            ]
        )


def order_through_a_load_balancer(shop: Shop, network: Proxy) -> None:
    """A load balancer closes every third new connection; ten orders by bulk_write."""
    network.arm(mode="refuse_new", every=3)
    for order in range(10):
        time.sleep(0.01)  # longer than the client keeps an idle connection
        shop.db.orders.bulk_write(
            [
                InsertOne({"_id": order, "items": 0}),
                UpdateOne({"_id": order}, {"$inc": {"items": 1}}),
                InsertOne({"order": order, "item": "book"}),
            ]
        )


def ask_again(shop: Shop, _network: Proxy) -> None:
    """A customer loses the answer to a request, and sends it again."""

    @shop.once(key="request")
    def buy_voucher(request: str) -> str:
        code = uuid.uuid4().hex
        shop.db.vouchers.insert_one({"request": request, "code": code})
        return code

    for _ in range(2):  # the customer has lost the first answer
        shop.db.answers.insert_one({"code": buy_voucher("ann/1")})


SCENES = (
    Scene(
        pay,
        lambda db: db.payments.count_documents({}),
        right=1,
        outcome="the customer has paid {times}",
    ),
    Scene(
        sell_a_ticket,
        lambda db: db.concerts.distinct("sold")[0],
        right=1,
        outcome="it was counted {times}",
    ),
    Scene(
        order_through_a_slow_network,
        lambda db: db.orders.count_documents({}),
        right=1,
        outcome="it was stored {times}",
        options="&socketTimeoutMS=1000",
    ),
    Scene(
        pay_interest,
        lambda db: (db.accounts.distinct("balance")[0] - 1000) // 10,
        right=1,
        outcome="they got it {times}",
    ),
    Scene(
        ship_and_be_killed,
        lambda db: db.parcels.count_documents({}),
        right=1,
        outcome="the parcel was sent {times}",
    ),
    Scene(
        refund_in_two_consumers,
        lambda db: db.refunds.count_documents({}),
        right=1,
        outcome="the customer got the refund {times}",
    ),
)
MORE_SCENES = (
    Scene(
        reset_and_add,
        lambda db: db.points.distinct("n")[0],
        right=5,
        outcome="n is {count}",
    ),
    Scene(
        order_through_a_load_balancer,
        lambda db: db.orders.count_documents({"item": "book"}),
        right=10,
        outcome="{count} orders are complete",
        options="&maxIdleTimeMS=1",
    ),
    Scene(
        ask_again,
        lambda db: len(db.answers.distinct("code")),
        right=1,
        outcome="the voucher was sold {times}",
    ),
)
