"""A record inside another one: it is entered in the same transaction, and undone alone if it fails."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

from saferetry._steps import Pause, Steps, jittered
from saferetry.errors import SafeRetryError
from saferetry.records.entries import as_stored
from saferetry.records.statements import running
from saferetry.records.troubles import Trouble

_LONGEST_TURN = 10  # times a record's time: two functions that wait for each other would never end


@contextmanager
def part(transaction: Any, name: str) -> Iterator[object]:
    """Take back what is done in this context if it ends with an error: that alone, not all of the transaction."""
    call = object()
    token = running.set(running.get() | {name, call})
    try:
        yield call
    except BaseException as exc:
        transaction.undo(call, exc)
        raise
    finally:
        running.reset(token)


def inside(work: Any, session: Any, entries: Any) -> Steps[Any]:
    """Do a record's work as part of another one's transaction."""
    name, transaction = work.record.digest, session.owner
    if name in running.get():
        return (yield work.call)  # `super()`, recursion
    until = time.monotonic() + _LONGEST_TURN * transaction.patience.seconds
    for attempt in count(1):  # they take turns: what one has seen of another one may be undone
        if not transaction.inner - running.get():
            break
        if time.monotonic() > until:
            raise TimeoutError(
                f"{work.record.handler} waits for another function inside the same one, which does not end"
            )
        yield Pause(jittered(attempt, 0.001, 0.05))
    transaction.inner.add(name)
    try:
        with part(transaction, name) as call:
            return (yield from _look_or_call(work, session, entries, call))
    except SafeRetryError as exc:
        transaction.lose(
            Trouble.ERROR, exc
        )  # it was refused, whatever the one around it makes of that
        raise
    finally:
        transaction.inner.discard(name)


def _look_or_call(work: Any, session: Any, entries: Any, call: object) -> Steps[Any]:
    record, transaction = work.record, session.owner
    if (entry := (yield from entries.find(record, session))) is not None:
        return entry["result"]
    handle, began = None, time.monotonic()
    for attempt in count(1):
        try:
            with part(transaction, record.digest):
                result = yield work.call
            break
        except BaseException as exc:
            work.restore()
            if transaction.trouble is not Trouble.NONE or not isinstance(exc, Exception):
                raise
            if (
                isinstance(exc, work.retry_on)
                and time.monotonic() - began < transaction.patience.seconds
            ):
                yield Pause(jittered(attempt, 0.001, 0.5))
                continue
            if (handle := work.failure_handler(exc, attempt)) is None:
                raise
            result = yield handle
            break
    result = as_stored(result, record.handler, session.client)
    if transaction.wrote(call) or result is not None or handle:
        yield from entries.enter(record, result, session)
    return result
