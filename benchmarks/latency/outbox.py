"""The outbox's paths on an idle worker, beside their floors.

A time begins when the handler's function ends, so it includes the commit. Each floor has one
majority write in place of the commit or the timer's claim, and acts without any poll.
"""

import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any

import pymongo
from confluent_kafka import Producer
from pymongo.database import Database

import saferetry
from benchmarks.latency.lab import Lab, Path, Samples, app_in, let_idle, pay
from benchmarks.latency.messages import Arrivals, time_of_message
from saferetry._base.steps import Sleep, Steps
from tests.support import PATIENCE, random_name
from tests.support.topic_reader import open_reader

_TIMER_DELAY = 0.1  # seconds, in which the commit ends
_STANDBY_PERIOD = 1.0  # seconds between the polls of a relay that does not lead


def committer(
    lab: Lab, app: saferetry.App, database: Database, stage: Callable[[int], Steps[Any]]
) -> Callable[[int], float]:
    """Return a function that commits what is staged for a key, and returns when that began."""
    ends = []

    def body(key: int) -> Steps[None]:
        yield from pay(database)
        yield from stage(key)
        ends.append(time.perf_counter())

    # An app that is started again in one process cannot reuse the name for a new closure.
    handler = app.once(key="argument", name=random_name("pay"))(lab.function(body))

    def commit(key: int) -> float:
        lab.call(handler, key)
        return ends[-1]

    return commit


def _noting(lab: Lab, arrivals: Arrivals) -> Callable[[int], Any]:
    def note(key: int) -> Steps[None]:
        arrivals.note(key)
        yield Sleep(0)

    return lab.function(note)


def after_commit_calls(lab: Lab) -> Samples:
    def stage(key: int) -> Steps[None]:
        yield partial(notify, key)

    arrivals = Arrivals()
    with lab.database(saferetry) as database:
        app = app_in(database)
        notify = app.after_commit(name="notify")(_noting(lab, arrivals))
        commit = committer(lab, app, database, stage)
        with lab.running(app, with_kafka=False):
            for key in count(1):
                let_idle()
                started = commit(key)
                yield arrivals.time_of(key) - started


def change_events(lab: Lab) -> Samples:
    def write_and_receive() -> Steps[float]:
        started = time.perf_counter()
        yield from pay(database)
        yield stream.next
        return time.perf_counter() - started

    with lab.database(pymongo) as database:
        stream = lab.call(database.accounts.watch, [{"$match": {"operationType": "update"}}])
        while True:
            yield lab.run(write_and_receive())


def timers(lab: Lab) -> Samples:
    def stage(key: int) -> Steps[None]:
        yield partial(fire.after, _TIMER_DELAY, key)

    arrivals = Arrivals()
    with lab.database(saferetry) as database:
        app = app_in(database)
        fire = app.timer(name="fire")(_noting(lab, arrivals))
        commit = committer(lab, app, database, stage)
        with lab.running(app, with_kafka=False):
            for key in count(1):
                let_idle()
                due = commit(key) + _TIMER_DELAY
                yield arrivals.time_of(key) - due


def claims_after_sleep(lab: Lab) -> Samples:
    def sleep_and_claim() -> Steps[float]:
        due = time.perf_counter() + _TIMER_DELAY
        yield Sleep(_TIMER_DELAY)
        yield from pay(database)
        return time.perf_counter() - due

    with lab.database(pymongo) as database:
        while True:
            yield lab.run(sleep_and_claim())


def _publisher(lab: Lab, database: Database, topic: str) -> tuple[saferetry.App, Callable]:
    def stage(key: int) -> Steps[None]:
        app.publish(topic, b"%d" % key)
        yield Sleep(0)

    app = app_in(database)
    return app, committer(lab, app, database, stage)


def published_messages(lab: Lab) -> Samples:
    topic = lab.new_topic()
    with lab.database(saferetry) as database, closing(open_reader(lab.broker, topic)) as reader:
        app, commit = _publisher(lab, database, topic)
        with lab.running(app):
            for key in count(1):
                let_idle()
                started = commit(key)
                yield time_of_message(reader, b"%d" % key) - started


def first_messages_and_shutdowns(lab: Lab) -> Samples:
    """Start an app again and again. Each run publishes one message after it has become idle."""
    topic = lab.new_topic()
    with lab.database(saferetry) as database, closing(open_reader(lab.broker, topic)) as reader:
        for key in count(1):
            app, commit = _publisher(lab, database, topic)
            with lab.running(app):
                let_idle(_STANDBY_PERIOD)
                started = commit(key)
                first = time_of_message(reader, b"%d" % key) - started
                let_idle()
                stopped = time.perf_counter()
            yield from (first, time.perf_counter() - stopped)


def _transactional_producer(lab: Lab, topic: str) -> Producer:
    producer = Producer({"bootstrap.servers": lab.broker.address, "transactional.id": topic})
    for _ in range(2):  # as the relay does, or the lookup of the coordinator could wait 500 ms
        producer.list_topics(topic, PATIENCE)
    producer.init_transactions(PATIENCE)
    return producer


def _send(producer: Producer, topic: str, key: int) -> None:
    producer.begin_transaction()
    producer.produce(topic, b"%d" % key)
    producer.commit_transaction(PATIENCE)


def plain_messages(lab: Lab) -> Samples:
    topic = lab.new_topic()
    with (
        lab.database(pymongo) as database,
        closing(open_reader(lab.broker, topic)) as reader,
        closing(_transactional_producer(lab, topic)) as producer,
    ):
        for key in count(1):
            started = time.perf_counter()
            lab.run(pay(database))
            _send(producer, topic, key)
            yield time_of_message(reader, b"%d" % key) - started


def plain_first_messages_and_shutdowns(lab: Lab) -> Samples:
    topic = lab.new_topic()
    with lab.database(pymongo) as database, closing(open_reader(lab.broker, topic)) as reader:
        for key in count(1):
            started = time.perf_counter()
            lab.run(pay(database))
            with closing(_transactional_producer(lab, topic)) as producer:
                _send(producer, topic, key)
                arrived = time_of_message(reader, b"%d" % key)
            yield from (arrived - started, time.perf_counter() - arrived)


PATHS = (
    Path(("commit to: after-commit call",), after_commit_calls, change_events, samples=9),
    Path(("commit to: timer, without its delay",), timers, claims_after_sleep, samples=7),
    Path(
        ("commit to: published message",),
        published_messages,
        plain_messages,
        samples=9,
        needs_kafka=True,
    ),
    Path(
        ("start: the first commit to its published message", "shutdown: after a publish"),
        first_messages_and_shutdowns,
        plain_first_messages_and_shutdowns,
        samples=3,
        needs_kafka=True,
    ),
)
