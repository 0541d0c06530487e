"""Tracks a case while a worker runs it, and triggers its faults at the planned commands."""

from __future__ import annotations

import asyncio
import ctypes
import os
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from pathlib import Path
from typing import Any

from pymongo.monitoring import CommandListener

from saferetry._client.driver.operation import TRANSACTION_ENDS
from saferetry._engine.transaction.queues import QUEUES
from tests.suites.campaign.jobs import Event, Job, WorkerLog
from tests.suites.campaign.plans import Plan

_CANCELLATIONS = ("CancelledError", "InterruptedHandlerError")


class InterruptedHandlerError(BaseException):
    """Raised at an arbitrary point in a handler, as a task runner's time limit would be."""


class Delivery:
    """A case in flight in this worker, with a count of its commands and a way to interrupt it."""

    def __init__(self, plan: Plan, rng: random.Random) -> None:
        self.plan = plan
        self.rng = rng
        self.command_count = 0
        self.has_seen_queue = False
        self._interruption_delay = rng.expovariate(300)
        self._interrupt: Callable[[], object] = lambda: None

    def interrupt_soon(self) -> None:
        """Sleep for a few milliseconds, then interrupt the handler."""
        time.sleep(self._interruption_delay)
        self._interrupt()

    def run_in_thread(self, handler: Callable[[], Any]) -> Any:
        """Run a sync handler in a thread that can be interrupted."""
        outcome = Future()

        def run() -> None:
            try:
                outcome.set_result(handler())
            except BaseException as exc:  # noqa: BLE001 - re-raised in the calling thread
                outcome.set_exception(exc)

        def interrupt() -> None:
            if not outcome.done():
                thread_id = ctypes.c_ulong(thread.ident or 0)
                error = ctypes.py_object(InterruptedHandlerError)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, error)

        thread = threading.Thread(target=copy_context().run, args=(run,))
        thread.start()
        self._interrupt = interrupt
        thread.join()
        if not outcome.done():
            # The interruption came after the handler ended, but before its outcome was stored.
            outcome.set_exception(InterruptedHandlerError())
        return outcome.result()

    async def run_in_task(self, handler: Callable[[], Any]) -> Any:
        """Run an async handler in a task that can be cancelled."""
        task = asyncio.ensure_future(handler())
        self._interrupt = lambda: task.get_loop().call_soon_threadsafe(task.cancel)
        await asyncio.wait([task])
        if task.cancelled():
            raise InterruptedHandlerError
        return task.result()


current_delivery: ContextVar[Delivery | None] = ContextVar("current_delivery", default=None)


class FaultTrigger(CommandListener):
    """Requests each planned fault from `network.FaultProxy` once, even across restarts."""

    def __init__(self, job: Job, log: WorkerLog) -> None:
        self._job = job
        self._log = log
        self._injected_before_restart = {
            (case, command) for event, case, command, *_ in log.history if event == Event.INJECTED
        }
        self._interrupter = ThreadPoolExecutor(1)
        # Start the pool's thread now: a handler's thread cannot safely be interrupted while it
        # starts another thread.
        self._interrupter.submit(lambda: None).result()

    def started(self, event):
        delivery = current_delivery.get()
        if delivery is None or event.command_name.startswith("sasl"):
            return
        delivery.command_count += 1
        command = delivery.command_count
        plan = delivery.plan
        if plan.handler.is_hot and not delivery.has_seen_queue and _is_any_call_waiting():
            delivery.has_seen_queue = True
            self._log.write(Event.QUEUED, plan.number, command)
        fault = plan.faults.get((self._job.worker, command))
        if fault is None or (plan.number, command) in self._injected_before_restart:
            return
        self._log.write(Event.INJECTED, plan.number, command, fault, event.command_name)
        fault_file = Path(self._job.folder) / str(event.request_id)
        fault_file.write_text(f"{fault} {os.getpid()}")
        if fault == "interrupted":
            self._interrupter.submit(delivery.interrupt_soon)

    def succeeded(self, event): ...

    def failed(self, event): ...


class CancellationLog(CommandListener):
    """Logs each transaction that the client has killed after its statement was cancelled."""

    def __init__(self, log: WorkerLog) -> None:
        self._log = log
        self._unanswered: dict[int, tuple[str, int]] = {}  # session and `txnNumber`, by request id
        self._kills: dict[int, list[str]] = {}  # the sessions, by request id

    def started(self, event):
        command = event.command
        if event.command_name == "killSessions":
            self._kills[event.request_id] = [each["id"].hex() for each in command["killSessions"]]
        elif "autocommit" in command and event.command_name not in TRANSACTION_ENDS:
            self._unanswered[event.request_id] = (command["lsid"]["id"].hex(), command["txnNumber"])

    def succeeded(self, event):
        self._unanswered.pop(event.request_id, None)
        # Any mongos will do, because the client may have lost sight of the statement's own.
        if killed := self._kills.pop(event.request_id, None):
            delivery = current_delivery.get()
            case = delivery.plan.number if delivery else None
            for request_id, (session, number) in self._unanswered.copy().items():
                if session in killed and self._unanswered.pop(request_id, None):
                    self._log.write(Event.CANCELLED, case, session, number)

    def failed(self, event):
        self._kills.pop(event.request_id, None)
        if event.failure.get("errtype") not in _CANCELLATIONS:  # older drivers report none
            self._unanswered.pop(event.request_id, None)


def _is_any_call_waiting() -> bool:
    return any(queue.waiting for queue in QUEUES.by_document.copy().values())
