"""The after-commit calls of the outbox's chaos run: webhooks to a partner that declines many.

Some endpoints are gone, and their calls must end up parked. Others answer their first request with
429 and either form of `Retry-After`, and their calls must be delivered after that time.
"""

from __future__ import annotations

import email.utils
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pymongo.database import Database
from pymongo.errors import PyMongoError

from saferetry import App
from tests.worker.outbox.partner import GONE, OK, busy, post, serving

KINDS = ("healthy", "gone", "seconds", "date")

_PORT_FILE = "partner-port"
_CALL_INTERVAL = 10  # messages of a partition
_RETRY_AFTER = 5  # seconds; well above the backoff of a second attempt
_LEASE = 10  # seconds; longer, so that a killed worker's call does not come back too early

Effect = dict[str, Any]


def webhook_of(effect: Effect) -> str | None:
    """Return the name of an effect's request, which begins with its kind, if it has one."""
    number, remainder = divmod(effect["offset"], _CALL_INTERVAL)
    return None if remainder else f"{KINDS[number % len(KINDS)]}/{effect['_id']}"


def add_webhooks(app: App, folder: Path) -> Callable[[Effect], None]:
    """Return what a worker's handler calls for each effect. Without a partner it does nothing."""
    if not (folder / _PORT_FILE).exists():
        return lambda _effect: None
    port = int((folder / _PORT_FILE).read_text())

    @app.after_commit(lease=_LEASE)
    def notify(name: str) -> None:
        post(port, name)

    def record(effect: Effect) -> None:
        if name := webhook_of(effect):
            notify(name)

    return record


class Webhooks:
    """The partner's side of a run.

    Attributes:
        answers: how many requests of each kind have had each status.
        unwanted: how many have followed a 410, or come before their `Retry-After`.
    """

    def __init__(self) -> None:
        self.answers = Counter[tuple[str, int]]()
        self.unwanted = 0
        self._delivered: set[str] = set()
        self._declined_until: dict[str, float] = {}  # by name, for each that has been requested

    @contextmanager
    def served(self, folder: Path) -> Iterator[None]:
        """Serve the workers that report to this folder."""
        with serving(self.answer) as partner:
            (folder / _PORT_FILE).write_text(str(partner.port))
            yield

    def answer(self, name: str) -> tuple[int, str | None]:
        kind, now = name.partition("/")[0], time.time()
        if name in self._declined_until:
            self.unwanted += now < self._declined_until[name] - 0.01  # MongoDB has milliseconds
            answer = GONE if kind == "gone" else OK
        else:
            date = math.ceil(now) + _RETRY_AFTER
            answer, self._declined_until[name] = {
                "healthy": (OK, now),
                "gone": (GONE, math.inf),
                "seconds": (busy(str(_RETRY_AFTER)), now + _RETRY_AFTER),
                "date": (busy(email.utils.formatdate(date, usegmt=True)), date),
            }[kind]
        if answer == OK:
            self._delivered.add(name)
        self.answers[kind, int(answer[0])] += 1
        return answer

    def errors(
        self, effects: Iterable[Effect], calls: Iterable[dict[str, Any]], lost_leases: int
    ) -> list[str]:
        """Compare the requests with the committed effects, and with the calls that remain.

        `lost_leases` is how many calls the faults can have interrupted, each of which is repeated.
        """
        committed = set(filter(None, map(webhook_of, effects)))
        gone = {name for name in committed if name.startswith("gone/")}
        remaining = {(call["args"][0], "parked" in call, call.get("error")) for call in calls}
        counts = {
            "were not delivered": len(committed - gone - self._delivered),
            "were made for a rolled-back attempt": len(self._declined_until.keys() - committed),
            "are missing from the parked ones, or remain without cause": len(
                remaining ^ {(name, True, "ParkCall") for name in gone}
            ),
            "came against the partner's will": self.unwanted if self.unwanted > lost_leases else 0,
        }
        errors = [f"{count} calls {fault}" for fault, count in counts.items() if count]
        seen = {kind for kind, _status in self.answers}
        return errors + [f"no call was of the kind {kind!r}" for kind in KINDS if kind not in seen]

    def __str__(self) -> str:
        answers = sorted(self.answers.items())
        counts = ", ".join(f"{kind} {status}: {count}" for (kind, status), count in answers)
        return f"requests: {counts}; {self.unwanted} unwanted"


def has_no_waiting_call(database: Database[Any]) -> bool:
    with suppress(PyMongoError):
        return not database.saferetry_outbox.find_one({"due": {"$exists": True}})
    return False
