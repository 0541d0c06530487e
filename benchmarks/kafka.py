"""How fast messages are done, as ratios to a plain loop around PyMongo that does them at least once.

`python -m benchmarks.kafka [--nodes 3] [--rounds 5]`: the ways take turns in one run, so that a machine that gets slower slows
all of them; the median of the rounds counts.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pymongo
from confluent_kafka import Consumer
from pymongo import InsertOne, UpdateOne

import saferetry
from saferetry import App
from saferetry._demo.mongod import Mongod
from tests.kafka.shop import QUICK
from tests.support import random_name
from tests.support.broker import Broker
from tests.support.replica_set import ReplicaSet

PARTITIONS = 4
Way = Callable[
    [str, str, str, int], float
]  # broker, MongoDB's URI, topic, messages: the seconds it took


def sale(database: Any, message: Any) -> None:
    """Do what an ordinary handler does."""
    database.lines.insert_one({"order": message.offset(), "text": message.value().decode()})
    database.stock.update_one(
        {"_id": message.offset() % 1_000}, {"$inc": {"left": -1}}, upsert=True
    )


def sales(database: Any, messages: list[Any]) -> None:
    """Do the same for many messages."""
    database.lines.bulk_write(
        [InsertOne({"order": each.offset(), "text": each.value().decode()}) for each in messages]
    )
    sold = [
        UpdateOne({"_id": each.offset() % 1_000}, {"$inc": {"left": -1}}, upsert=True)
        for each in messages
    ]
    database.stock.bulk_write(sold, ordered=False)


def plain(kafka: str, uri: str, topic: str, count: int) -> float:
    """Consume as people do without us."""
    database = pymongo.MongoClient[Any](uri, w="majority").speed
    settings = {
        "bootstrap.servers": kafka,
        "group.id": topic,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    consumer, done, began = Consumer({**settings, **QUICK}), 0, 0.0
    consumer.subscribe([topic])
    while done < count:
        for message in consumer.consume(100, 0.1):
            began = began or time.perf_counter()
            sale(database, message)
            done += 1
        if done:
            consumer.commit()
    took = time.perf_counter() - began
    consumer.close()
    return took


def ours(
    kafka: str, uri: str, topic: str, count: int, *, workers: int = 1, **options: Any
) -> float:
    """Consume with an app, until the last message is committed."""
    client, began = saferetry.MongoClient[Any](uri, w="majority"), list[float]()
    app = App(topic, client, database="speed")

    @app.topic(topic, **options)
    def handle(received: Any) -> None:
        began.append(time.perf_counter())
        (sales if options.get("batch") else sale)(client.speed, received)

    run = threading.Thread(
        target=app.run, args=({"bootstrap.servers": kafka, **QUICK},), kwargs={"workers": workers}
    )
    run.start()
    with pymongo.MongoClient[Any](uri) as judge:
        while (
            sum(
                each["next"]
                for each in judge.speed.saferetry_progress.find(
                    {"_id.app": topic, "next": {"$gt": 0}}
                )
            )
            < count
        ):
            time.sleep(0.02)
    took = time.perf_counter() - began[0]
    app.stop()
    run.join()
    client.close()
    return took


WAYS: dict[str, tuple[int, Way]] = {  # how many messages a round has
    "plain PyMongo, at least once": (2_000, plain),
    "one at a time": (2_000, ours),
    "one at a time, 4 workers": (2_000, partial(ours, workers=4)),
    "together=100": (4_000, partial(ours, together=100)),
    "together=100, 4 workers": (4_000, partial(ours, together=100, workers=4)),
    "batch of 500": (40_000, partial(ours, batch=True)),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.kafka", description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    logging.disable()
    rates: dict[str, list[float]] = {way: [] for way in WAYS}
    with ExitStack() as stack:
        kafka = stack.enter_context(Broker())
        uri = (
            stack.enter_context(Mongod()).uri
            if given.nodes == 1
            else stack.enter_context(ReplicaSet()).uri
        )
        for _ in range(given.rounds):
            for way, (count, consume) in WAYS.items():
                topic = random_name("speed")
                kafka.create_topic(topic, PARTITIONS)
                for partition in range(PARTITIONS):
                    kafka.produce_many(
                        topic, [b"x" * 300] * (count // PARTITIONS), partition=partition
                    )
                rates[way].append(count / consume(kafka.address, uri, topic, count))
    first, *_ = rates.values()
    for way, found in rates.items():
        ratios = [rate / base for rate, base in zip(found, first, strict=True)]
        print(f"{way:30}{statistics.median(found):8.0f} a second {statistics.median(ratios):8.2f}")


if __name__ == "__main__":
    main()
