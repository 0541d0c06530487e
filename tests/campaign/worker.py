"""A consumer: a process that runs records, several at a time, and writes down how each call of a handler ended."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import logging
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import cache, partial
from pathlib import Path
from typing import Any

import beanie
import gridfs
import mongoengine
import pymongo
from pymongo import common
from pymongo.errors import ConnectionFailure, PyMongoError
from pymongo.monitoring import (
    CommandFailedEvent,
    CommandListener,
    CommandStartedEvent,
    CommandSucceededEvent,
)

import saferetry
from tests.campaign.handlers import HANDLERS, ClosedError, Handler, Parcel, Shop, book, done
from tests.campaign.plans import NOT_NOW, REFUSED_LOGIN, WORKERS, Job, Plan, plan

_AT_ONCE = 8  # records
_TRIES = 5  # deliveries of a record whose errors may pass


class InterruptedHandlerError(BaseException):
    """What a time limit raises in a handler's thread, wherever it stands."""


class Delivery:
    """A record at work here, how many commands it has sent, and how to interrupt it."""

    def __init__(self, record: Plan) -> None:
        self.record, self.commands = record, 0
        self.interrupt: Callable[[], object] = int

    def interrupt_soon(self) -> None:
        """Interrupt the handler some milliseconds from now."""
        time.sleep(random.expovariate(300))
        self.interrupt()

    def run_in_thread(self, handler: Callable[[], Any]) -> Any:
        """Run a handler in a thread that can be interrupted."""
        end: Future[Any] = Future()

        def work() -> None:
            try:
                end.set_result(handler())
            except BaseException as exc:  # noqa: BLE001 - whoever waits for it gets it
                end.set_exception(exc)

        def interrupt() -> None:
            if not end.done():
                number, error = (
                    ctypes.c_ulong(thread.ident or 0),
                    ctypes.py_object(InterruptedHandlerError),
                )
                ctypes.pythonapi.PyThreadState_SetAsyncExc(number, error)

        thread = threading.Thread(target=copy_context().run, args=(work,))
        thread.start()
        self.interrupt = interrupt
        thread.join()
        if not end.done():
            end.set_exception(
                InterruptedHandlerError()
            )  # it struck between the handler's end and ours
        return end.result()

    async def run_in_task(self, handler: Callable[[], Any]) -> Any:
        """Run a coroutine handler in a task that can be cancelled."""
        task = asyncio.ensure_future(handler())
        self.interrupt = lambda: task.get_loop().call_soon_threadsafe(task.cancel)
        await asyncio.wait([task])
        if task.cancelled():
            raise InterruptedHandlerError
        return task.result()


at_work: ContextVar[Delivery | None] = ContextVar("at_work", default=None)


class Faults(CommandListener):
    """Strikes the commands that the plans name, each once: the network looks for a file with the number of the request."""

    def __init__(self, job: Job, known: list[Any], write: Callable[..., Any]) -> None:
        self._job, self._write = job, write
        self._struck = {(line[1], line[2]) for line in known if line[0] == "struck"}
        self._interrupter = ThreadPoolExecutor(1)
        self._interrupter.submit(
            int
        ).result()  # its thread begins here: a thread that starts others cannot be interrupted

    def started(self, event: CommandStartedEvent) -> None:
        delivery = at_work.get()
        if delivery is None or event.command_name.startswith("sasl"):
            return
        delivery.commands += 1
        record, command = delivery.record, delivery.commands
        fault = record.faults.get((self._job.worker, command))
        if fault is None or (record.number, command) in self._struck:
            return
        self._write("struck", record.number, command, fault)
        (Path(self._job.folder) / str(event.request_id)).write_text(f"{fault} {os.getpid()}")
        if fault == "interrupted":
            self._interrupter.submit(delivery.interrupt_soon)

    def succeeded(self, event: CommandSucceededEvent) -> None: ...

    def failed(self, event: CommandFailedEvent) -> None: ...


class Worker:
    """Runs the records that are for it, in the order of their places."""

    def __init__(self, job: Job) -> None:
        known = [json.loads(line) for line in job.log.read_text().splitlines()]  # in former lives
        log = job.log.open("a", buffering=1)  # by lines, which survive the process
        self._write: Callable[..., Any] = lambda *words: log.write(
            json.dumps(words, default=str) + "\n"
        )
        self._job, self._kind, self._is_disturbed = (
            job,
            WORKERS[job.worker],
            job.way != "undisturbed",
        )
        self._faults = Faults(job, known, self._write)
        self._app = (
            saferetry.App("campaign", self._client(), database="tenant")
            if job.way == "once"
            else None
        )
        self._shop = self._open_shop(self._app.client if self._app else self._client())
        self._plain = {each.name: self._function(each.work) for each in HANDLERS}
        self._once = (
            {each.name: self._decorated(self._app, each) for each in HANDLERS}
            if self._app
            else self._plain
        )
        ended = {line[1] for line in known if line[0] in ("returned", "raised")}
        plans = [
            plan(job.seed, number, job.focus)
            for number in range(*job.numbers)
            if number not in ended
        ]
        if self._is_disturbed:
            mine = sorted(
                (each for each in plans if job.worker in each.places),
                key=lambda each: each.places[job.worker],
            )
        else:
            mine = [each for each in plans if self._kind == each.handler.kinds[0]]
        self._records = iter(mine)

    def run(self) -> None:
        """Run them all."""
        if self._kind == "tasks":
            asyncio.run(self._run_tasks())
            return
        mongoengine.connect("tenant", mongo_client_class=lambda **_: self._shop.database.client)
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            list(pool.map(without_waiting, [self._consume() for _ in range(_AT_ONCE)]))

    async def _run_tasks(self) -> None:
        while True:
            with contextlib.suppress(PyMongoError):
                await beanie.init_beanie(database=self._shop.database, document_models=[Parcel])
                break
        await asyncio.gather(*(self._consume() for _ in range(_AT_ONCE)))
        if left_behind := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(left_behind, timeout=1)

    async def _consume(self) -> None:
        for record in self._records:
            await self._deliver(record)

    async def _deliver(self, record: Plan) -> None:
        at_work.set(delivery := Delivery(record))
        handler = self._handler(record.handler.name)
        run: Any = delivery.run_in_task if self._kind == "tasks" else delivery.run_in_thread
        for tries in range(1, _TRIES + 1):
            try:
                if record.handler.before:
                    await record.handler.before(self._shop, record.number)
                lines = [f"{record.number}/{line}" for line in range(record.number % 4)]
                result = await done(run(partial(handler, record.number, lines)))
            except (Exception, InterruptedHandlerError) as exc:  # noqa: BLE001 - it is judged later
                if (
                    _may_pass(exc)
                    and tries < _TRIES
                    and self._is_disturbed
                    and (record.is_once or self._job.way == "plain")
                ):
                    self._write("again", record.number, type(exc).__name__)
                    continue
                name = "login refused" if _was_login_refused(exc) else type(exc).__name__
                self._write(
                    "raised", record.number, name, repr(exc)[:300], *getattr(exc, "__notes__", [])
                )
            else:
                self._write("returned", record.number, result)
            return

    def _client(self, *, is_ours: bool = True) -> Any:
        module: Any = saferetry if is_ours and self._job.way == "once" else pymongo
        driver = module.MongoClient if self._kind == "threads" else module.AsyncMongoClient
        way = self._job.way

        class Client(driver):  # type: ignore[misc, valid-type]  # as people do who keep tenants apart
            def __getitem__(self, name: str) -> Any:
                return super().__getitem__(way if name == "tenant" else name)

        options: dict[str, Any] = {
            "heartbeatFrequencyMS": 500,
            "serverMonitoringMode": "poll",
            "socketTimeoutMS": 1_000,
        }
        options["event_listeners"] = [self._faults] if self._is_disturbed and is_ours else []
        return Client(
            self._job.uri, appName=self._job.app_name, w="majority" if is_ours else 1, **options
        )

    def _open_shop(self, client: Any) -> Shop:
        database, rival = client["tenant"], self._client(is_ours=False)["tenant"]
        is_async = self._kind == "tasks"
        elsewhere: Any = (pymongo.AsyncMongoClient if is_async else pymongo.MongoClient)(
            self._job.elsewhere
        )
        files = (gridfs.AsyncGridFSBucket if is_async else gridfs.GridFSBucket)(database)
        sleep: Any = asyncio.sleep if is_async else time.sleep
        shop = Shop(
            database,
            elsewhere[self._job.way].log,
            rival,
            files,
            self._handler,
            int,
            sleep,
            self._is_disturbed,
        )
        shop.book = call = self._function(book)
        if self._app:
            shop.book = self._app.once(key="line", name="book")(call)
        elif not self._is_disturbed:  # what `once` promises, in a process that nothing disturbs
            shop.book = cache(
                lambda *arguments: (
                    asyncio.ensure_future(call(*arguments)) if is_async else call(*arguments)
                )
            )
        return shop

    def _handler(self, name: str) -> Callable[..., Any]:
        """Return a handler as the record at work needs it, also for those that call others."""
        delivery = at_work.get()
        return (self._once if delivery and delivery.record.is_once else self._plain)[name]

    def _decorated(self, app: saferetry.App, drawn: Handler) -> Callable[..., Any]:
        on_failure = self._function(drawn.on_failure) if drawn.on_failure else None
        once = app.once(key="record", retry_on=ClosedError, on_failure=on_failure, name=drawn.name)
        return once(self._function(drawn.work))

    def _function(self, work: Any) -> Callable[..., Any]:
        def plain(record: Any, line: Any = None) -> Any:
            return without_waiting(work(self._shop, record, line))

        async def coroutine(record: Any, line: Any = None) -> Any:
            return await work(self._shop, record, line)

        return plain if self._kind == "threads" else coroutine


def _may_pass(exc: BaseException) -> bool:
    """Tell whether an ordinary consumer would try again."""
    if isinstance(exc, BaseExceptionGroup):
        return all(map(_may_pass, exc.exceptions))
    is_passing = (
        isinstance(exc, ConnectionFailure | InterruptedHandlerError)
        or getattr(exc, "code", None) in NOT_NOW
    )
    return is_passing or _was_login_refused(exc)


def _was_login_refused(exc: BaseException | None) -> bool:
    """Tell whether that is why a call has ended, whoever has wrapped the error."""
    causes = () if exc is None else (*getattr(exc, "exceptions", ()), exc.__context__)
    return getattr(exc, "code", None) == REFUSED_LOGIN or any(map(_was_login_refused, causes))


def without_waiting(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in which nothing waits, since its client is one for threads."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it waits for something that is not the client")


def main() -> None:
    """Do a job."""
    job = Job(**json.loads(sys.argv[1]))
    logging.disable()  # errors of tasks that a handler has left behind
    threading.excepthook = lambda _: None  # an interruption after the handler's end
    libc = ctypes.CDLL(None)
    libc.prctl(1, signal.SIGKILL)  # end with the parent
    libc.srand(os.getpid())  # the driver's numbers of requests, else the same in each process
    common.MIN_HEARTBEAT_INTERVAL = (
        0.02  # a lost server is looked at again at once, as in the driver's own suite
    )
    if (
        job.way != "undisturbed" and job.life % 3
    ):  # two of three lives have a clock that is years off
        offset = 365 * 86_400 * (1, -3)[job.life % 3 - 1]
        now, now_ns = time.time, time.time_ns
        time.time = lambda: now() + offset
        time.time_ns = lambda: now_ns() + offset * 10**9
    Worker(job).run()
    os._exit(0)  # nothing that a handler has left behind keeps the process


if __name__ == "__main__":
    main()
