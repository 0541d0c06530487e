"""The servers and the worker of a soak test, with its traffic and its disturbances."""

from __future__ import annotations

import json
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from confluent_kafka import Consumer, Producer
from confluent_kafka.cimpl import NewTopic
from pymongo import MongoClient

from saferetry._tools.lab.ports import reserve_port
from tests.suites.campaign.worker_soak import timers, usage
from tests.suites.campaign.worker_soak.growth import Sample
from tests.suites.campaign.worker_soak.service import (
    BATCH_TOPICS,
    DEAD_LETTERS,
    NAME,
    RECEIPTS,
    TOPICS,
)
from tests.support import Mongod, eventually
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.process import Process

_BUSY_TOPICS = TOPICS[:32]  # the others are idle
_PAUSE = 0.06  # seconds between the messages of two topics
_BATCH_LENGTH = 10
_PATIENCE = 300.0  # seconds


class Soak:
    """What can be done to a running worker. Each step waits until the worker has dealt with it."""

    def __init__(self, stack: ExitStack) -> None:
        self._mongod = stack.enter_context(Mongod(flushes_often=False))  # crashes lose writes
        self._cluster = KraftCluster()
        broker = stack.enter_context(Broker(self._cluster))
        topics = [NewTopic(name, 1, 1) for name in (*TOPICS, DEAD_LETTERS, RECEIPTS)]
        for creation in broker.admin.create_topics(topics).values():
            creation.result(_PATIENCE)
        self._kafka = {"bootstrap.servers": broker.address, "log_level": 0}
        self._producer = Producer({**self._kafka, "enable.idempotence": True})
        self._db = stack.enter_context(MongoClient(self._mongod.uri))[NAME]
        self._order_ids = count()
        self._cents = 0
        self._http_port, self._sample_port = reserve_port(), reserve_port()
        self.worker = self._start_worker(Path(stack.enter_context(TemporaryDirectory())))
        stack.callback(self.worker.kill)
        self.worker.wait_for_port(self._sample_port, _PATIENCE)
        self._wait_until(self._is_ready)

    def send_traffic(self) -> None:
        """Send orders to the busy topics, and one that is malformed, and probe the worker."""
        self._producer.produce(_BUSY_TOPICS[1], b"malformed")
        for index, topic in enumerate(_BUSY_TOPICS):
            for _ in range(_BATCH_LENGTH if topic in BATCH_TOPICS else 1):
                order = json.dumps({"id": next(self._order_ids), "cents": 1})
                self._producer.produce(topic, order, headers={"source": "soak"})
                self._cents += 1
            if index % 4 == 0:
                self._get("/readyz" if index % 8 else "/livez")
            time.sleep(_PAUSE)
        assert self._get("/metrics") == 200
        assert self._producer.flush(_PATIENCE) == 0
        self._wait_until(lambda: self._booked_cents() >= self._cents)
        self._wait_until(lambda: self._db.saferetry_outbox.find_one() is None)
        self._wait_until(self._is_ready)
        assert self._booked_cents() == self._cents

    def rebalance(self) -> None:
        """Let another member take half of the partitions, and give them back."""
        settings = {
            **self._kafka,
            **timers.FAST_KAFKA_SETTINGS,
            "group.id": NAME,
            "partition.assignment.strategy": "cooperative-sticky",
            "enable.auto.commit": False,
        }
        with closing(Consumer(settings)) as member:

            def has_partitions() -> bool:
                member.poll(0)
                return bool(member.assignment())

            member.subscribe(TOPICS)
            self._wait_until(has_partitions)
        self.send_traffic()

    def restart_mongodb(self) -> None:
        """Crash MongoDB and start it again."""
        self._mongod.restart()
        self.send_traffic()

    def restart_kafka(self) -> None:
        """Stop the only broker and start it again, with its data."""
        self._cluster.nodes[0].restart()
        self.send_traffic()

    def sample(self) -> Sample:
        """Return what the worker uses now."""
        address = ("127.0.0.1", self._sample_port)
        with socket.create_connection(address, _PATIENCE) as peer, peer.makefile() as stream:
            return Sample(**json.load(stream))

    def repeat(self, step: Callable[[], None], seconds: float, at_least: int = 1) -> list[Sample]:
        """Repeat a step, and return a sample from before the first and after each."""
        deadline = time.monotonic() + seconds
        samples = [self.sample()]
        while len(samples) <= at_least or time.monotonic() < deadline:
            step()
            samples.append(self.sample())
        return samples

    def _start_worker(self, folder: Path) -> Process:
        settings = {**self._kafka, **timers.FAST_KAFKA_SETTINGS}
        environment = {
            **usage.ENVIRONMENT,
            **{
                f"SAFERETRY_KAFKA_{name.upper().replace('.', '_')}": str(value)
                for name, value in settings.items()
            },
            "SOAK_URI": self._mongod.uri,
            "SOAK_PORT": str(self._sample_port),
        }
        command = [sys.executable, "-m", "saferetry", "run", f"{__package__}.service:create_app"]
        options = ["--workers", "2", "--http", f"127.0.0.1:{self._http_port}"]
        worker = Process([*command, *options], folder / "log", environment)
        worker.start()
        return worker

    def _wait_until(self, predicate: Callable[[], bool]) -> None:
        def is_true() -> bool:
            self.worker.check_running()
            return predicate()

        try:
            eventually(is_true, _PATIENCE)
        except AssertionError as exc:
            exc.add_note(self.worker.log_tail())
            raise

    def _booked_cents(self) -> int:
        return sum(total["cents"] for total in self._db.totals.find())

    def _is_ready(self) -> bool:
        return self._get("/readyz") == 200

    def _get(self, path: str) -> int:
        with closing(HTTPConnection("127.0.0.1", self._http_port, _PATIENCE)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            response.read()
            return response.status


@contextmanager
def running_soak() -> Iterator[Soak]:
    """Start the servers and the worker."""
    with ExitStack() as stack:
        yield Soak(stack)
