"""The clients and the app of one profile, and the ways in which a case reaches its handler."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Self

import pymongo
from pymongo.errors import DuplicateKeyError, PyMongoError

import saferetry
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue, LetterFilter
from saferetry._worker.consumer.admin.redriver import Entry
from saferetry._worker.registry import registry_of
from saferetry.errors import SafeRetryError
from tests.suites.campaign.awaiting import LoopThread, resolve, run_sync
from tests.suites.campaign.rollbacks.deployments import DATABASE, Deployment
from tests.suites.campaign.rollbacks.handlers import DeclinedError, HandlerRun
from tests.suites.campaign.rollbacks.plans import PARTITIONS, Profile
from tests.suites.campaign.rollbacks.writes import WriteRun, name_of
from tests.support import PATIENCE
from tests.support.broker import Broker

_REDELIVERY_PAUSE = 0.2  # seconds
_MAX_DELIVERIES = 300
_MAX_CONSECUTIVE_FAILURES = 10_000  # failures are counted, but never stop the consumer


class Service:
    """A context manager that runs an app with its consumer, and has a plain client beside it.

    Args:
        name: Of the app and of its topic.
        profile: Its options.
        runs: The handler cases of the batch by number. Messages and calls carry only that number.
        dead_letters: The name of the dead-letter topic.

    Attributes:
        crashes: The errors that have ended `app.run`, after each of which it was started again.
    """

    def __init__(
        self,
        name: str,
        profile: Profile,
        runs: Mapping[int, HandlerRun],
        deployment: Deployment,
        kafka: Broker,
        dead_letters: str,
    ) -> None:
        self.crashes: list[Exception] = []
        self._name = name
        self._repaired_topic = f"{name}.repaired"
        self._profile = profile
        self._runs = runs
        self._kafka = kafka
        self._loop = LoopThread()
        self._sleep = asyncio.sleep if profile.is_async else time.sleep
        self._offsets = deployment.client[profile.own_database].saferetry_progress
        self._kafka_settings = {
            "bootstrap.servers": kafka.address,
            "session.timeout.ms": 4_000,
            "heartbeat.interval.ms": 1_000,
            "log_level": 0,
        }
        self._produced: Counter[tuple[str, int]] = Counter()
        self._producing = threading.Lock()
        self._is_repaired = False
        self._is_stopping = False
        self._consumer = threading.Thread(target=self._consume, daemon=True)

        uri = deployment.uri(is_relayed=profile.is_relayed)
        # After a timeout each case needs a new connection, for which it should not queue.
        options = {"w": "majority", "maxConnecting": 20, **profile.client_options}
        settings = saferetry.Settings(**profile.settings)
        class_name = "AsyncMongoClient" if profile.is_async else "MongoClient"
        self._clients = {
            "saferetry": getattr(saferetry, class_name)(uri, saferetry=settings, **options),
            "pymongo": getattr(pymongo, class_name)(uri, **options),
        }
        self._database = self._clients["saferetry"][DATABASE]
        self._app = saferetry.App(name, self._clients["saferetry"], database=profile.own_database)
        self._add_handlers(dead_letters)

    def __enter__(self) -> Self:
        self._kafka.create_topic(self._name, PARTITIONS)
        self._kafka.create_topic(self._repaired_topic)
        self._loop.__enter__()
        self._consumer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._consumer.join(PATIENCE)
        for client in self._clients.values():
            self._run(resolve(client.close()))
        self._loop.__exit__()

    def stop(self) -> None:
        """Ask the consumer to stop, without waiting for it."""
        self._is_stopping = True
        self._app.stop()

    def write(self, run: WriteRun, library: str) -> None:
        """Run a case without a handler, with the client of "saferetry" or "pymongo"."""
        self._run(run.run(self._clients[library], self._sleep))

    def call(self, run: HandlerRun) -> None:
        """Call `@app.once` as a caller would, which repeats the call after an unknown outcome."""
        handler = self._with_on_failure if run.case.has_on_failure else self._without_on_failure

        async def call_once() -> str:
            try:
                return await resolve(handler(run.case.number)) or "handled"
            except (DeclinedError, DuplicateKeyError) as exc:
                if any("can be repeated" in note for note in getattr(exc, "__notes__", ())):
                    raise PyMongoError from exc
                return "failed"

        _deliver(run, lambda: self._run(call_once()))

    def produce(self, run: HandlerRun) -> None:
        """Produce a case's message. That of a redrive fails until `repair` is called."""
        case = run.case
        topic, partition = self._name, case.partition
        if case.delivery == "redrive":
            topic, partition = self._repaired_topic, 0
        with self._producing:
            self._kafka.produce(topic, b"%d" % case.number, partition=partition)
            self._produced[topic, partition] += 1

    def is_idle(self) -> bool:
        """Return whether the consumer has passed all messages, and has sent their dead letters."""
        topics = [self._name, self._repaired_topic]
        query = {"_id.topic": {"$in": topics}, "next": {"$exists": True}, "dead": None}
        stored = {
            (each["_id"]["topic"], each["_id"]["partition"]): each["next"]
            for each in self._offsets.find(query)
        }
        is_assigned = len(self._app.partitions()) == PARTITIONS + 1
        return is_assigned and self._produced.items() <= stored.items()

    def repair(self) -> None:
        """Deploy the fix that the messages of redrives need, and find their dead letters."""
        self._is_repaired = True
        if self._produced:
            registry = registry_of(self._app)
            self._queue = DeadLetterQueue(
                self._name, registry.records, registry.topics, self._kafka_settings
            )
            entries = self._queue.scan(LetterFilter())
            self._letters = {int(entry.letter.message.value()): entry for entry in entries}

    def redrive(self, run: HandlerRun, wait_for_turn: Callable[[], None]) -> None:
        """Run a redrive that reaches a case's letter after a wait, until it completes."""

        def letters() -> Iterator[Entry]:
            wait_for_turn()
            yield self._letters[run.case.number]

        def redrive_once() -> str:
            (has_succeeded,) = self._queue.redrive(letters())
            return "handled" if has_succeeded else "failed"

        _deliver(run, redrive_once)

    def _add_handlers(self, dead_letters: str) -> None:
        async def pay(number):
            return await self._runs[number].handle(self._database)

        async def pay_messages(messages):
            for message in messages if isinstance(messages, list) else [messages]:
                await pay(int(message.value()))

        async def pay_if_repaired(message):
            if not self._is_repaired:
                raise DeclinedError
            await pay_messages(message)

        async def note_failure(failure):
            (argument,) = failure.arguments.values()
            number = argument if isinstance(argument, int) else int(argument.value())
            return await self._runs[number].handle_failure(self._database, failure.exception)

        app = self._app
        on_failure = self._adapt(note_failure)
        self._without_on_failure = app.once(key="argument", name="pay")(self._adapt(pay))
        self._with_on_failure = app.once(key="argument", name="pay_or_note", on_failure=on_failure)(
            self._adapt(pay)
        )
        options = {"max_consecutive_failures": _MAX_CONSECUTIVE_FAILURES}
        app.topic(self._repaired_topic, dead_letters=dead_letters, **options)(
            self._adapt(pay_if_repaired)
        )
        if self._profile.has_dead_letters:
            options["dead_letters"] = dead_letters
        else:
            options["on_failure"] = on_failure
        app.topic(self._name, **options, **self._profile.topic_options)(self._adapt(pay_messages))

    def _adapt(self, function: Callable[..., Coroutine]) -> Callable:
        """Return a new function of the same name that is sync or async, as the client is."""

        def call_sync(argument):
            return run_sync(function(argument))

        async def call_async(argument):
            return await function(argument)

        adapted = call_async if self._profile.is_async else call_sync
        adapted.__name__ = adapted.__qualname__ = function.__name__
        return adapted

    def _run(self, coroutine: Coroutine):
        return self._loop.run(coroutine) if self._profile.is_async else run_sync(coroutine)

    def _consume(self) -> None:
        while not self._is_stopping:
            try:
                if self._profile.is_async:
                    self._run(self._app.serve(self._kafka_settings, workers=PARTITIONS))
                else:
                    self._app.run(self._kafka_settings, workers=PARTITIONS)
            except Exception as exc:  # noqa: BLE001 - reported as a wrong outcome
                self.crashes.append(exc)
                time.sleep(_REDELIVERY_PAUSE)


def _deliver(run: HandlerRun, attempt: Callable[[], str]) -> None:
    """Repeat an attempt until it has a final word, and add that to the case's reports."""
    for _ in range(_MAX_DELIVERIES):
        try:
            run.reports.append(attempt())
        except (PyMongoError, SafeRetryError) as exc:
            run.errors.append(name_of(exc))
            time.sleep(_REDELIVERY_PAUSE)
        else:
            return
