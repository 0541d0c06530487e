"""A process of `timer_race.py`. It fires timers, and moves and cancels those of a few keys.

Release 0.18 can run it too. It has no keys, and so only fires the timers of the other processes.
"""

import asyncio
import datetime as dt
import random
import signal
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

from pymongo.errors import PyMongoError

import saferetry
from saferetry import App, events
from saferetry._base.steps import Sleep, Steps, run, run_async
from tests.suites.chaos.timer_history import cancellation, firing, setting

OLD = "0.18"
ROLES = ("sync", "async", OLD)
NOTES = "notes"  # a file with a line for each change that has returned, and for each skipped timer
QUIET = "quiet"  # a file that ends the changes
DISTANT = 3_600  # seconds; such a timer does not fire during the run

_KEYS = [f"key-{number}" for number in range(6)]
_DELAYS = (0, 0, 0, 0.02, 0.1, DISTANT)  # seconds
_LEASE = 2  # seconds
_MAX_WORK = 0.06  # the seconds for which a handler stays in its transaction
_RENEWAL_SHARE = 0.25
_CANCELLATION_SHARE = 0.4
_CALLERS = 2


class Racer:
    """The app of one process."""

    def __init__(self, role: str, uri: str, name: str, folder: Path) -> None:
        kind = saferetry.AsyncMongoClient if role == "async" else saferetry.MongoClient
        client: Any = kind(uri, socketTimeoutMS=10_000)
        self.app = App(name, client, database=name)
        self.has_stopped = Event()
        self._role = role
        self._database = client[name]
        self._folder = folder

        def expire(key: str, token: str) -> None:
            run(self._fire(key, token))

        async def expire_async(key: str, token: str) -> None:
            await run_async(self._fire(key, token))

        def change(event: str) -> None:
            run(self._change(event))

        async def change_async(event: str) -> None:
            await run_async(self._change(event))

        options = {} if role == OLD else {"key": "key"}
        timer = self.app.timer(name="expire", lease=_LEASE, **options)
        self._timer = timer(expire_async if role == "async" else expire)
        assert hasattr(self._timer, "cancel") == (role != OLD), saferetry.__file__
        once = self.app.once(key="event", name="change")
        self._handler = once(change_async if role == "async" else change)
        events.listen(lambda event: event.kind == "skipped" and self._note(event.handler))

    def keep_changing(self) -> Steps[None]:
        while not (self.has_stopped.is_set() or (self._folder / QUIET).exists()):
            event = uuid.uuid4().hex
            try:
                yield partial(self._handler, event)
            except PyMongoError as exc:
                self._note(f"raised {type(exc).__name__}")
            else:
                self._note(f"returned {event}")
            yield Sleep(random.uniform(0, _MAX_WORK))

    def _change(self, event: str) -> Steps[None]:
        yield from self._work({"event": event})
        for key in random.choices(_KEYS, k=random.choice((1, 1, 3))):
            if random.random() < _CANCELLATION_SHARE:
                yield partial(self._database.history.insert_one, cancellation(key))
                yield partial(self._timer.cancel, key)
            else:
                yield from self._set(key)

    def _fire(self, key: str, token: str) -> Steps[None]:
        entry = firing(key, token) | {"role": self._role}
        yield partial(self._database.history.insert_one, entry)
        yield from self._work({"token": token})
        if self._role != OLD and random.random() < _RENEWAL_SHARE:
            yield from self._set(key)

    def _work(self, effect: dict[str, Any]) -> Steps[None]:
        """Take the snapshot, and let others commit. Through mongos, `k` chooses the shard."""
        yield partial(self._database.effects.insert_one, {**effect, "k": random.choice((0, 100))})
        yield partial(self._database.history.find_one, {"_id": None})
        yield Sleep(random.uniform(0, _MAX_WORK))

    def _set(self, key: str) -> Steps[None]:
        delay = random.choice(_DELAYS)
        entry = setting(key, delay)
        yield partial(self._database.history.insert_one, entry)
        if random.getrandbits(1):
            yield partial(self._timer.after, delay, key, entry["token"])
        else:
            when = dt.datetime.fromtimestamp(entry["due"], dt.UTC)
            yield partial(self._timer.at, when, key, entry["token"])

    def _note(self, line: str) -> None:
        with (self._folder / NOTES).open("a") as notes:
            notes.write(f"{line}\n")


def race(racer: Racer, callers: int) -> None:
    with ThreadPoolExecutor() as pool:
        changes = [pool.submit(run, racer.keep_changing()) for _ in range(callers)]
        try:
            racer.app.run(workers=2)
        finally:
            racer.has_stopped.set()
    for each in changes:
        each.result()


async def race_async(racer: Racer) -> None:
    async with racer.app.client, asyncio.TaskGroup() as tasks:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, racer.app.stop)
        for _ in range(_CALLERS):
            tasks.create_task(run_async(racer.keep_changing()))
        await racer.app.serve(workers=2)
        racer.has_stopped.set()


def main(role: str, uri: str, name: str, folder: str) -> None:
    racer = Racer(role, uri, name, Path(folder))
    if role == "async":
        asyncio.run(race_async(racer))
    else:
        race(racer, 0 if role == OLD else _CALLERS)


if __name__ == "__main__":
    main(*sys.argv[1:])
