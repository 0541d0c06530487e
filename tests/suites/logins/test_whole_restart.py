"""Calls, workers and the outbox outlast a restart of all members of a set with a key file.

No failpoint is involved. For a moment after such a restart, the members cannot check the signature
of a client's cluster time, and answer an ordinary user with `KeyNotFound`. Each test prints how
often it has met that error. The long suites repeat the restarts, through the variable RESTARTS.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from threading import Event

import pytest
from pymongo import MongoClient

from tests.suites.chaos.callers import SETUPS, Callers
from tests.support import eventually, random_name
from tests.support.replica_set import ReplicaSet
from tests.support.shop import Shop
from tests.support.topic_reader import read_to_end

RESTARTS = int(os.environ.get("RESTARTS") or 1)
SPARE_RESTARTS = 8  # the primary can have its keys before any write arrives

pytestmark = [
    pytest.mark.apache_kafka,
    pytest.mark.timeout(300 + 120 * RESTARTS),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
    pytest.mark.real_time,  # a write must arrive within the second in which the primary lacks keys
]


@pytest.fixture(scope="module")
def servers():
    with ReplicaSet(proxied=False, secured=True) as replica_set:
        yield replica_set


@pytest.fixture(scope="module")
def root(servers):
    with MongoClient(servers.admin_uri) as client:
        yield client


class Worker:
    """A consumer whose handler stores and publishes each message, and the relay of its outbox."""

    def __init__(self, setup, shop, listener):
        self._setup = setup
        self._shop = shop
        self._output = f"{shop.name}.out"
        shop.kafka.create_topic(shop.name)
        shop.kafka.create_topic(self._output)
        app = self._app = shop.app(client=partial(setup.client, event_listeners=[listener]))
        effects = app.client[shop.db.name].effects

        def forward(message):
            effects.insert_one({"value": message.value().decode()})
            app.publish(self._output, message.value())

        async def forward_async(message):
            await effects.insert_one({"value": message.value().decode()})
            app.publish(self._output, message.value())

        app.topic(shop.name)(forward_async if setup.is_async else forward)

    @contextmanager
    def running(self):
        # An error that ends the run is reported by `problems`.
        with ExitStack() as stack:
            self._run = stack.enter_context(self._shop.running(self._app))
            yield
            self._has_ended_unasked = self._run.done()
            with suppress(Exception):
                stack.close()

    def produce(self):
        self._shop.produce([self._shop.produced[0]])

    def wait_until_relayed(self):
        """Wait until the messages that exist now have left the outbox, or the worker has ended."""
        goal = self._shop.produced[0]
        self._wait_for_backlog(lambda: goal - self._shop.stored_offsets.get(0, 0))
        outbox = self._shop.db.saferetry_outbox
        waiting = {"_id": {"$in": outbox.distinct("_id")}}
        self._wait_for_backlog(lambda: outbox.count_documents(waiting))

    def _wait_for_backlog(self, remaining):
        """Fail only if it stops shrinking, because its size depends on how long a restart takes."""
        while (before := remaining()) > 0 and not self._run.done():
            eventually(lambda: self._run.done() or remaining() < before, interval=0.2)

    def problems(self):
        if self._has_ended_unasked or self._run.exception():
            return [f"the worker ({self._setup}) has ended: {self._run.exception()!r:.300}"]
        expected = [str(number) for number in range(self._shop.produced[0])]
        published = [each.value().decode() for each in read_to_end(self._shop.kafka, self._output)]
        results = {"stored": sorted(self._shop.effects, key=int), "published": published}
        return [
            f"the worker ({self._setup}) has {verb} {values} of {len(expected)} messages"
            for verb, values in results.items()
            if values != expected
        ]


@contextmanager
def messages_flowing(workers):
    stopped = Event()

    def produce():
        while not stopped.wait(0.5):
            for worker in workers:
                worker.produce()

    with ThreadPoolExecutor(1) as pool:
        producing = pool.submit(produce)
        try:
            yield
        finally:
            stopped.set()
    producing.result()


@pytest.mark.parametrize("cleanly", [False, True], ids=["SIGKILL", "SIGTERM"])
def test_no_call_fails_and_no_worker_ends_while_all_members_restart(kafka, servers, root, cleanly):
    database = random_name("test")
    servers.allow(database)
    callers = Callers(servers.uri, root[database])
    workers = []
    with ExitStack() as stack:
        for setup in SETUPS:
            shop = stack.enter_context(closing(Shop(kafka, servers.uri, root, random_name("test"))))
            servers.allow(shop.db.name)
            workers.append(Worker(setup, shop, callers.missing_keys))
            workers[-1].produce()
            stack.enter_context(workers[-1].running())

        def wait_for_workers():
            for worker in workers:
                worker.wait_until_relayed()

        wait_for_workers()
        with callers.running():
            for restarts in range(1, RESTARTS + SPARE_RESTARTS + 1):
                # Only here: on a busy machine, messages can arrive faster than they are handled.
                with messages_flowing(workers):
                    servers.restart_all(cleanly=cleanly)
                    callers.wait_for_calls()
                wait_for_workers()
                if restarts >= RESTARTS and callers.missing_keys.writes:
                    break

    version = root.server_info()["version"]
    print(f"MongoDB {version}: {restarts} restarts, {callers.calls} calls, {callers.missing_keys}")
    problems = [problem for each in (callers, *workers) for problem in each.problems()]
    assert not problems, "\n".join(problems)
    assert callers.missing_keys.writes, "no write has met the error"
