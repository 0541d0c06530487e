"""The app of the consumer's chaos run, for `saferetry run tests.suites.chaos.service:create_app`.

It numbers messages like `tests.worker.consumer.worker`, and logs each run of its handler's body to
a file, which no rollback undoes. Other files tell it when to be slow. `events` says which
messages are copies, for which the handler raises after it has written, and which set a timer.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from saferetry import App
from saferetry._client.driver.binding import current_transaction
from tests.suites.chaos.events import Event, Stream
from tests.suites.chaos.modes import MODES, write_unread, writes_without_reading
from tests.worker.consumer.worker import keep_reporting, write_effects

DEPLOYING = "deploying"  # while this file exists, all processes have slow calls
FAILED_BESIDE_OTHERS = "failed-beside-others"  # a message has raised after another of its batch
# The suffixes of a process's files.
BODIES = ".bodies"  # the partition and offset of each message that reached the handler
TRAP = ".trap"  # makes one call last until the stop, and then for the seconds in the file
TRAPPED = ".trapped"  # that call has begun
STOPPED_IN_FLIGHT = ".stopped-in-flight"  # it was still running when the stop began

# All durations are in seconds.
_SLOW_CALL = 1.0
_BETWEEN_SLOW_CALLS = 0.1
_INVOICE_DELAY = 15.0  # a repair finds timers that are waiting, and some that fall due meanwhile


class _Delays:
    """Keeps handlers running, so that a deployment's signals and rebalances meet them."""

    def __init__(self, app: App, member: Path) -> None:
        self._app = app
        self._member = member
        self._worker = threading.local()

    def linger(self) -> None:
        if self._take_trap():
            while not self._app.stopping:
                time.sleep(0.01)
            self._member.with_suffix(STOPPED_IN_FLIGHT).touch()
            time.sleep(float(self._member.with_suffix(TRAPPED).read_text()))
        elif self._is_slow_call_due():
            time.sleep(_SLOW_CALL)
            self._worker.due = time.monotonic() + _BETWEEN_SLOW_CALLS

    def _take_trap(self) -> bool:
        with suppress(FileNotFoundError):
            self._member.with_suffix(TRAP).rename(self._member.with_suffix(TRAPPED))
            return True
        return False

    def _is_slow_call_due(self) -> bool:
        is_due = time.monotonic() >= getattr(self._worker, "due", 0.0)
        return is_due and self._member.with_name(DEPLOYING).exists()


class RejectedError(Exception):
    """The handler fails for an event."""


class BusyError(RejectedError):
    """The handler fails for an event, and asks for another attempt."""


class _Failures:
    """Makes the handler raise for the events that are meant to fail."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._worker = threading.local()

    def raise_for(self, events: list[Event]) -> None:
        transaction = current_transaction.get()
        is_shared = transaction is getattr(self._worker, "transaction", None)
        self._worker.transaction = transaction
        for event in events:
            if event.always_fails or (event.fails_beside_others and is_shared):
                if is_shared:
                    (self._folder / FAILED_BESIDE_OTHERS).touch()
                raise BusyError if event.is_retried else RejectedError
            is_shared = True


def _field(name: str) -> Callable[[Any], object]:
    return lambda message: json.loads(message.value())[name]


def create_app() -> App:
    """Return an app without a client or Kafka settings, which the command must supply."""
    name, mode = os.environ["CHAOS_NAME"], os.environ["CHAOS_MODE"]
    member = Path(os.environ["CHAOS_MEMBER"])
    stream = Stream(**json.loads(os.environ["CHAOS_STREAM"]))
    app = App(name)
    delays = _Delays(app, member)
    failures = _Failures(member.parent)

    def invoice(partition: int, offset: int) -> None:
        database: Any = app.client.get_default_database()
        database.invoices.insert_one({"partition": partition, "offset": offset})

    timer = app.timer(invoice) if stream.has_resends else None

    def set_timers(positions: list[tuple[int, int]]) -> None:
        for position in positions:
            if timer is not None and stream.event_at(*position).sets_timer:
                timer.after(_INVOICE_DELAY, *position)

    def apply_anyway(failure) -> None:
        (message,) = failure.arguments.values()
        database: Any = app.client.get_default_database()
        write_effects(database, [message])
        set_timers([(message.partition(), message.offset())])
        database.failures.insert_one({"partition": message.partition(), "offset": message.offset()})

    options = dict(MODES[mode])
    if stream.has_failures:
        options |= {"on_failure": apply_anyway, "retry_on": BusyError, "max_attempts": 2}
    if stream.has_resends:
        options |= {"key": _field("id"), "same": _field("cents")}

    @app.topic(name, **options)
    def handle(received) -> None:
        messages = received if isinstance(received, list) else [received]
        positions = [(each.partition(), each.offset()) for each in messages]
        events = [stream.event_at(*each) for each in positions]
        # A message that raises rightly runs again, also in its partition's next process.
        if not (stream.has_failures and any(each.may_fail for each in events)):
            with member.with_suffix(BODIES).open("ab", buffering=0) as log:
                log.write(b"".join(b"%d %d\n" % each for each in positions))
        database: Any = app.client.get_default_database()
        if writes_without_reading(mode, messages[0]):
            write_unread(database, received, member.parent)
        else:
            write_effects(database, messages)
        set_timers(positions)
        if stream.has_failures:
            failures.raise_for(events)
        delays.linger()

    keep_reporting(app, str(member))
    return app
