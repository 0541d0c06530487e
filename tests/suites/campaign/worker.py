"""A process that runs cases concurrently, like a message consumer, and logs each outcome.

Started by the campaign as `python -m tests.suites.campaign.worker JOB_AS_JSON`.
"""

from __future__ import annotations

import asyncio
import ctypes
import faulthandler
import json
import logging
import os
import random
import signal
import sys
import sysconfig
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial

import beanie
import gridfs
import mongoengine
import pymongo
from pymongo import common
from pymongo.errors import ConnectionFailure

import saferetry
from saferetry.errors import may_have_been_applied
from tests.suites.campaign import asking
from tests.suites.campaign.awaiting import resolve, run_sync
from tests.suites.campaign.delivery import (
    CancellationLog,
    Delivery,
    FaultTrigger,
    InterruptedHandlerError,
    current_delivery,
)
from tests.suites.campaign.excuses import Excuse, find_excuse, server_errors
from tests.suites.campaign.handlers import (
    ASYNC,
    HANDLERS,
    Handler,
    Parcel,
    ServiceUnavailableError,
    Shop,
    book,
)
from tests.suites.campaign.jobs import Event, Job, Variant, WorkerLog
from tests.suites.campaign.plans import (
    AUTHENTICATION_FAILED,
    TRANSIENT_CODES,
    WORKERS,
    Plan,
    draw_plan,
)
from tests.support.process import exit_with_parent

_CONCURRENCY = 8  # cases in flight
_MAX_ATTEMPTS = 5  # for a case that keeps raising transient errors
_YEAR = 365 * 86_400  # seconds
_CLOCK_SKEWS = (0, _YEAR, -3 * _YEAR)  # each restart moves a worker on to the next one


class Worker:
    """Runs the cases that are planned for one worker process."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._api = WORKERS[job.worker]
        self._is_async = self._api == ASYNC
        self._under_faults = job.variant != Variant.REFERENCE
        self._log = WorkerLog(job.log_path)

        uses_saferetry = job.variant == Variant.SAFERETRY
        self._listeners = []
        if self._under_faults:
            self._listeners = [FaultTrigger(job, self._log), CancellationLog(self._log)]
        client = self._connect(
            saferetry if uses_saferetry else pymongo, w="majority", event_listeners=self._listeners
        )
        self._app = saferetry.App("campaign", client, database="tenant") if uses_saferetry else None
        self._shop = self._create_shop(client)
        self._undecorated = {handler.name: self._bind(handler.function) for handler in HANDLERS}
        self._decorated = self._undecorated
        if self._app:
            self._decorated = {handler.name: self._decorate(handler) for handler in HANDLERS}
        self._queue = iter(self._remaining_plans())

    def run(self) -> None:
        if self._is_async:
            asyncio.run(self._run_tasks())
        else:
            self._run_threads()

    def _remaining_plans(self) -> list[Plan]:
        """Return this worker's cases in delivery order, except those finished before a restart."""
        job = self._job
        finished = {
            case for event, case, *_ in self._log.history if event in (Event.RETURNED, Event.RAISED)
        }
        plans = [draw_plan(job.seed, case, job.focus) for case in job.cases if case not in finished]
        if not self._under_faults:
            # The reference run executes each case once, on the first API that supports it.
            return [plan for plan in plans if plan.handler.apis[0] == self._api]
        assigned = [plan for plan in plans if job.worker in plan.positions]
        return sorted(assigned, key=lambda plan: plan.positions[job.worker])

    async def _log_in(self) -> None:
        """Log in once: until then, a client takes an injected rejection for a wrong password."""
        await self._shop.retry_forever(self._shop.database.orders.find_one, Excuse.FIRST_LOGIN)

    def _run_threads(self) -> None:
        run_sync(self._log_in())
        mongoengine.connect("tenant", mongo_client_class=lambda **_: self._shop.database.client)
        with ThreadPoolExecutor(_CONCURRENCY) as pool:
            list(pool.map(run_sync, [self._consume() for _ in range(_CONCURRENCY)]))

    async def _run_tasks(self) -> None:
        await self._log_in()
        initialize = partial(beanie.init_beanie, self._shop.database, document_models=[Parcel])
        await self._shop.retry_forever(initialize, Excuse.COMMAND)
        await asyncio.gather(*(self._consume() for _ in range(_CONCURRENCY)))
        background_tasks = asyncio.all_tasks() - {asyncio.current_task()}
        if background_tasks:
            await asyncio.wait(background_tasks, timeout=1)

    async def _consume(self) -> None:
        for plan in self._queue:
            await self._deliver(plan)

    async def _deliver(self, plan: Plan) -> None:
        """Call a case's handler, redeliver it after transient errors, and log the outcome."""
        job = self._job
        rng = random.Random(f"{job.seed}/{plan.number}/{job.worker}/{job.restarts}")
        delivery = Delivery(plan, rng)
        current_delivery.set(delivery)
        handler = self._find_handler(plan.handler.name)
        run = delivery.run_in_task if self._is_async else delivery.run_in_thread
        is_control = self._job.variant == Variant.CONTROL
        may_redeliver = self._under_faults and (plan.is_decorated or is_control)
        for attempt in range(1, _MAX_ATTEMPTS + 1):
            started = time.monotonic()
            try:
                if plan.handler.before:
                    await plan.handler.before(self._shop, plan.number)
                lines = [f"{plan.number}/{line}" for line in range(plan.number % 4)]
                result = await resolve(run(partial(handler, plan.number, lines)))
            except (Exception, InterruptedHandlerError) as exc:  # noqa: BLE001 - logged
                name = type(exc).__name__
                self._report_error(exc, started)
                if self._app and plan.is_decorated:
                    answer = may_have_been_applied(exc)
                    self._log.write(Event.ASKED, plan.number, answer, None, repr(exc)[:300])
                may_pass = _is_transient(exc) or _has_used_up_retry_on(exc, started)
                if may_redeliver and attempt < _MAX_ATTEMPTS and may_pass:
                    self._log.write(Event.REDELIVERED, plan.number, name)
                    continue
                if _is_authentication_failure(exc):
                    name = "AuthenticationFailed"
                notes = getattr(exc, "__notes__", [])
                self._log.write(Event.RAISED, plan.number, name, repr(exc)[:300], *notes)
            else:
                self._log.write(Event.RETURNED, plan.number, result)
            return

    def _report_error(self, exc: BaseException, started: float, excuse: Excuse | None = None):
        """Log the server's errors with which a call of saferetry has ended, for the oracle."""
        if not self._app:
            return
        delivery = current_delivery.get()
        case = delivery.plan.number if delivery else None
        is_decorated = bool(delivery and delivery.plan.is_decorated)
        seconds = time.monotonic() - started
        for error in server_errors(exc):
            reason = excuse or find_excuse(error, seconds, is_decorated=is_decorated)
            description = f"{error!r:.300} {getattr(error, '__notes__', '')} after {seconds:.1f} s"
            self._log.write(Event.GAVE_UP, case, reason, description)

    def _report_caught_error(self, exc: BaseException, started: float, excuse: Excuse | None):
        """Inside a decorated handler, an error only ends one attempt of the call."""
        delivery = current_delivery.get()
        if not (delivery and delivery.plan.is_decorated):
            self._report_error(exc, started, excuse)

    def _client_class(self, library):
        return library.AsyncMongoClient if self._is_async else library.MongoClient

    def _connect(self, library, **options):
        """Connect to the deployment with a client from `library`: saferetry or pymongo."""
        database_name = self._job.variant

        class TenantClient(self._client_class(library)):
            """Maps database names, as multi-tenant applications do."""

            def __getitem__(self, name):
                return super().__getitem__(database_name if name == "tenant" else name)

        return TenantClient(
            self._job.uri,
            appName=self._job.app_name,
            heartbeatFrequencyMS=500,
            serverMonitoringMode="poll",
            socketTimeoutMS=1_000 if self._under_faults else None,  # the reference must not fail
            **options,
        )

    def _create_shop(self, client) -> Shop:
        database = client["tenant"]
        other_client = self._connect(pymongo, w="majority" if self._job.has_failovers else 1)
        other_cluster = self._client_class(pymongo)(self._job.other_cluster_uri)
        bucket_class = gridfs.AsyncGridFSBucket if self._is_async else gridfs.GridFSBucket
        sleep = asyncio.sleep if self._is_async else time.sleep
        return Shop(
            database=database,
            other_cluster=other_cluster[self._job.variant].log,
            via_other_client=other_client["tenant"],
            files=bucket_class(database),
            handler=self._find_handler,
            book=self._create_nested_handler(),
            sleep=sleep,
            rng=lambda: current_delivery.get().rng,
            asker=self._create_asker(sleep) if self._app else None,
            report_error=self._report_caught_error,
            under_faults=self._under_faults,
            is_sharded=self._job.is_sharded,
        )

    def _create_asker(self, sleep: Callable) -> asking.Asker:
        """Its client waits for no server. That of a sync worker also adds no retries."""
        client = self._connect(
            saferetry,
            w="majority",
            event_listeners=self._listeners,
            serverSelectionTimeoutMS=0,
            saferetry=saferetry.Settings(retry_ms=20 if self._is_async else 0),
        )
        return asking.Asker(client["tenant"][asking.COLLECTION], self._log, sleep)

    def _create_nested_handler(self) -> Callable:
        """Return `handlers.book` as this variant calls it from inside another handler."""
        function = self._bind(book)
        if self._app:
            return self._app.once(key="line", name="book")(function)
        if self._under_faults:
            return function
        # In a single process without faults, a cache gives the same guarantee as `@app.once`.
        if self._is_async:
            return cache(lambda *arguments: asyncio.ensure_future(function(*arguments)))
        return cache(function)

    def _find_handler(self, name: str) -> Callable:
        """Return the named handler, decorated if the plan of the current case says so."""
        delivery = current_delivery.get()
        if delivery and delivery.plan.is_decorated:
            return self._decorated[name]
        return self._undecorated[name]

    def _decorate(self, handler: Handler) -> Callable:
        on_failure = self._bind(handler.on_failure) if handler.on_failure else None
        decorator = self._app.once(
            key="case", retry_on=ServiceUnavailableError, on_failure=on_failure, name=handler.name
        )
        return decorator(self._bind(handler.function))

    def _bind(self, function: Callable) -> Callable:
        """Bind a coroutine function to the shop. In a sync worker, also make it synchronous."""

        def call_sync(case, line=None):
            return run_sync(function(self._shop, case, line))

        async def call_async(case, line=None):
            return await function(self._shop, case, line)

        return call_async if self._is_async else call_sync


def _is_transient(exc: BaseException) -> bool:
    """Return whether a typical consumer would redeliver its message after this error."""
    if isinstance(exc, BaseExceptionGroup):
        return all(map(_is_transient, exc.exceptions))
    return (
        isinstance(exc, ConnectionFailure | InterruptedHandlerError)
        or getattr(exc, "code", None) in TRANSIENT_CODES
        or _is_authentication_failure(exc)
        or any("the call can be repeated" in note for note in getattr(exc, "__notes__", ()))
    )


def _has_used_up_retry_on(exc: BaseException, started: float) -> bool:
    """Return whether a call rightly raises its `retry_on` error, as after a long outage."""
    seconds = saferetry.Settings().handler_retry_ms / 1000
    return isinstance(exc, ServiceUnavailableError) and time.monotonic() - started >= seconds


def _is_authentication_failure(exc: BaseException | None) -> bool:
    """Return whether an error, or any error that it wraps, is AuthenticationFailed."""
    if exc is None:
        return False
    if getattr(exc, "code", None) == AUTHENTICATION_FAILED:
        return True
    causes = (*getattr(exc, "exceptions", ()), exc.__context__)
    return any(map(_is_authentication_failure, causes))


def _skew_clock(seconds: int) -> None:
    real_time = time.time
    real_time_ns = time.time_ns
    time.time = lambda: real_time() + seconds
    time.time_ns = lambda: real_time_ns() + seconds * 10**9


def main() -> None:
    job = Job(**json.loads(sys.argv[1]))
    # Silence errors from background tasks, and interruptions that arrive after a handler's end.
    logging.disable()
    threading.excepthook = lambda _: None
    faulthandler.register(signal.SIGUSR1, chain=True)  # the signal then ends the process
    exit_with_parent()
    # PyMongo takes request ids from rand(). Unseeded, they would be the same in every process.
    ctypes.CDLL(None).srand(os.getpid())
    # Rediscover the server quickly after a network error, as PyMongo's own tests do.
    common.MIN_HEARTBEAT_INTERVAL = 0.02
    skew = _CLOCK_SKEWS[job.restarts % len(_CLOCK_SKEWS)]
    if skew and job.variant != Variant.REFERENCE:
        _skew_clock(skew)
    Worker(job).run()
    if sysconfig.get_config_var("Py_GIL_DISABLED") and sys._is_gil_enabled():
        print("this free-threaded Python has run with the GIL", file=sys.stderr, flush=True)
        os._exit(1)
    # Do not wait for anything that a handler has left running.
    os._exit(0)


if __name__ == "__main__":
    main()
