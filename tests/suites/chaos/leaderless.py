"""Let many relays commit while their partitions have no leader, and disturb what follows.

The relays commit after both replicas of their partitions have been killed. Then nothing follows,
the next round commits or fails, or the relay fails at once.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from unittest.mock import patch

from pymongo import MongoClient

from saferetry._tools.lab.mongod import Mongod
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from tests.suites.chaos.forwarding import OutputDamage, compare
from tests.support import eventually, random_name
from tests.support.leaderless import FragileKafka
from tests.support.shop import Shop
from tests.support.topic_reader import read_so_far
from tests.worker.outbox.publisher import TIMEOUT, Publisher

_BATCH = 5  # messages
_NOTHING = "nothing follows"
_COMMIT = "the next round commits"
_ABORT = "the relay fails in its next round"
_DEATH = "the relay fails after the commit"
_RECEIPT = "the same, and the receipt has no leader either"
_SEQUELS = (_NOTHING, _COMMIT, _ABORT, _DEATH, _RECEIPT)


class _Service:
    """An app with one topic, whose relay can be made to wait before a commit."""

    def __init__(self, shop: Shop, sequel: str) -> None:
        self.sequel = sequel
        self.publisher = Publisher(shop)
        self.topic = shop.name
        self.is_waiting = threading.Event()
        self.may_commit = threading.Event()
        self.has_committed = threading.Event()
        self._published = 0
        self._script = []
        shop.kafka.create_fragile_topic(shop.name)
        group = shop.kafka.new_group(is_fragile=sequel == _RECEIPT)
        self.publisher.leases.insert_one({"_id": shop.name, "kafka_id": group})

    def begin(self) -> None:
        """Publish a batch, whose commit waits for `may_commit`."""
        for event in (self.is_waiting, self.may_commit, self.has_committed):
            event.clear()
        self._script = [self._commit_late, *([_fail] if self.sequel == _ABORT else [])]
        self._publish()

    def follow_up(self) -> None:
        """Publish what the sequel needs."""
        if self.sequel in (_COMMIT, _ABORT):
            self._publish()

    def commit(self, real_commit) -> None:
        """Take the place of the relay's commit."""
        self._script.pop(0)(real_commit) if self._script else real_commit()

    def damage(self) -> OutputDamage:
        """Compare what readers see now with what was published."""
        seen = [
            {"_id": each.value().decode(), "partition": 0, "offset": int(each.value())}
            | dict(each.headers())
            for each in read_so_far(self.publisher.shop.kafka, self.topic)
        ]
        numbers = range(self._published)
        anywhere = {(0, number) for number in numbers}
        return compare(Counter({0: self._published}), set(map(str, numbers)), seen, anywhere)

    def _commit_late(self, real_commit) -> None:
        self.is_waiting.set()
        self.may_commit.wait(TIMEOUT)
        real_commit()
        self.has_committed.set()
        if self.sequel in (_DEATH, _RECEIPT):
            _fail()

    def _publish(self) -> None:
        numbers = range(self._published, self._published + _BATCH)
        self.publisher.publish(map(str, numbers), key="key")
        self._published += _BATCH


def _fail(_real_commit=None) -> None:
    raise ConnectionError


def _strike(kafka: FragileKafka, services: list[_Service]) -> int:
    """Crash both replicas, and return how many commits Kafka has acknowledged without a leader."""
    kafka.wait_until_in_sync()
    for service in services:
        service.begin()
    eventually(lambda: all(each.is_waiting.is_set() for each in services), TIMEOUT)
    with kafka.crashed():
        for service in services:
            service.may_commit.set()
        # On a slow machine, a transaction can time out first.
        committed = sum(each.has_committed.wait(TIMEOUT / len(services)) for each in services)
    for service in services:
        service.follow_up()
    for service in services:
        service.publisher.wait_until_sent()
    return committed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.chaos.leaderless", description=__doc__
    )
    parser.add_argument("--commits", type=int, default=100, help="at least so many")
    parser.add_argument("--relays", type=int, default=15, help="so many share each crash")
    args = parser.parse_args()
    logging.disable()
    services: dict[str, _Service] = {}
    send, commit = TransactionalProducer.send, TransactionalProducer._commit

    def noting_send(producer, batches, receipt):
        [producer.topic] = batches
        return send(producer, batches, receipt)

    def scripted_commit(producer) -> None:
        services[producer.topic].commit(lambda: commit(producer))

    with ExitStack() as stack:
        kafka = stack.enter_context(FragileKafka(replicas=2))
        mongod = stack.enter_context(Mongod())
        admin = stack.enter_context(MongoClient(mongod.uri))
        stack.enter_context(
            patch.multiple(TransactionalProducer, send=noting_send, _commit=scripted_commit)
        )
        stack.enter_context(patch("saferetry._worker.outbox.relay.loop._ACTIVE_POLL_INTERVAL", 0.5))
        for sequel in itertools.islice(itertools.cycle(_SEQUELS), args.relays):
            shop = Shop(kafka, mongod.uri, admin, random_name("leaderless"))
            stack.callback(shop.close)
            service = services[shop.name] = _Service(shop, sequel)
            stack.enter_context(service.publisher.relay())
        commits = 0
        while commits < args.commits:
            commits += _strike(kafka, list(services.values()))
            print(f"{commits} commits without a leader", flush=True)
        damages = [(service.sequel, service.damage()) for service in services.values()]
    for sequel, damage in sorted(damages, key=lambda pair: _SEQUELS.index(pair[0])):
        print(f"{sequel}: {damage}")
    return 1 if any(damage for _, damage in damages) else 0


if __name__ == "__main__":
    sys.exit(main())
