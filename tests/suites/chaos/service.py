"""The app of the consumer's chaos run, for `saferetry run tests.suites.chaos.service:create_app`.

It numbers messages like `tests.consumer.worker`, and logs each run of its handler's body to a
file, which no rollback undoes. Other files tell it when to be slow.
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from saferetry import App
from tests.consumer.worker import keep_reporting, write_effects
from tests.suites.chaos.modes import MODES, write_unread, writes_without_reading

DEPLOYING = "deploying"  # while this file exists, all processes have slow calls
# The suffixes of a process's files.
BODIES = ".bodies"  # the partition and offset of each message that reached the handler
TRAP = ".trap"  # makes one call last until the stop, and then for the seconds in the file
TRAPPED = ".trapped"  # that call has begun
STOPPED_IN_FLIGHT = ".stopped-in-flight"  # it was still running when the stop began

# All durations are in seconds.
_SLOW_CALL = 1.0
_BETWEEN_SLOW_CALLS = 0.1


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


def create_app() -> App:
    """Return an app without a client or Kafka settings, which the command must supply."""
    name, mode = os.environ["CHAOS_NAME"], os.environ["CHAOS_MODE"]
    member = Path(os.environ["CHAOS_MEMBER"])
    app = App(name)
    delays = _Delays(app, member)

    @app.topic(name, **MODES[mode])
    def handle(received) -> None:
        messages = received if isinstance(received, list) else [received]
        with member.with_suffix(BODIES).open("ab", buffering=0) as log:
            log.write(b"".join(b"%d %d\n" % (each.partition(), each.offset()) for each in messages))
        database: Any = app.client.get_default_database()
        if writes_without_reading(mode, messages[0]):
            write_unread(database, received, member.parent)
        else:
            write_effects(database, messages)
        delays.linger()

    keep_reporting(app, str(member))
    return app
