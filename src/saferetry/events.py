"""What happened: one frozen object for each thing, for metrics and alerts, whatever the log level."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Literal

from pymongo.errors import OperationFailure

Kind = Literal[
    "resent", "gave_up", "refused", "again", "skipped", "done", "failed", "paused", "stopped"
]
_HARMLESS = {
    "resent": logging.INFO,
    "again": logging.INFO,
    "skipped": logging.DEBUG,
    "done": logging.DEBUG,
}
_log = logging.getLogger("saferetry")


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """One thing that happened. It never holds documents, filters, keys or credentials.

    Attributes:
        kind: "resent" (a write or read was retried after PyMongo had given up), "gave_up" (its error left), "refused"
            (a write that would add up), "again" (a record's handler runs once more), "skipped" (the record was done
            before), "done", "failed", "paused" (a partition rests), "stopped" (a consumer ended).
        app: the app's name, or None for a call outside a record.
        handler: the handler's name, or the operation's ("insert") outside a record.
        seconds: since the call or the record began.
        code: the server's error code, if there is one.
        error: the type of the error, e.g. "NetworkTimeout".
    """

    kind: Kind
    app: str | None = None
    handler: str | None = None
    seconds: float = 0.0
    code: int | None = None
    error: str | None = None


Callback = Callable[[Event], object]
_listeners: set[Callback] = set()
_is_quiet: ContextVar[bool] = ContextVar("saferetry_is_quiet", default=False)


def listen(callback: Callback) -> Callable[[], None]:
    """Call `callback` with each event from now on, in the thread or task in which it happens.

    It should return soon. Whatever it raises is logged and changes nothing.

    Returns:
        A function that ends it.

    Example:
        stop = events.listen(lambda event: counter.labels(event.kind).inc())
    """
    _listeners.add(callback)
    return partial(_listeners.discard, callback)


def tell(
    kind: Kind,
    *,
    app: str | None,
    handler: str | None,
    seconds: float,
    exc: BaseException | None = None,
) -> None:
    """Log an event and hand it to those who listen; but not those of a listener, or of a log in MongoDB, that writes itself."""
    if not _is_quiet.get():
        with quietly():
            _tell(kind, app, handler, seconds, exc)


@contextmanager
def quietly() -> Iterator[None]:
    """Tell nothing of what happens in this context."""
    token = _is_quiet.set(True)
    try:
        yield
    finally:
        _is_quiet.reset(token)


def _tell(
    kind: Kind, app: str | None, handler: str | None, seconds: float, exc: BaseException | None
) -> None:
    code = exc.code if isinstance(exc, OperationFailure) else None
    error = None if exc is None else type(exc).__name__
    event = Event(kind=kind, app=app, handler=handler, seconds=seconds, code=code, error=error)
    who, why = handler or app, (f": {error}" if error else "") + (f" {code}" if code else "")
    _log.log(_HARMLESS.get(kind, logging.WARNING), "%s: %s after %.3f s%s", who, kind, seconds, why)
    for listener in tuple(_listeners):
        try:
            listener(event)
        except Exception:  # noqa: BLE001 - a metric must not fail a write
            _log.exception("a listener of saferetry's events failed")
