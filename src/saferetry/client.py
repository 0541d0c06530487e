"""The clients: what PyMongo gives up is retried as the same write, so it happens once."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Mapping, MutableMapping
from contextlib import nullcontext
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Self, TypeVar

import pymongo
from pymongo.client_session import SessionOptions  # type: ignore[attr-defined]
from pymongo.errors import (
    ConnectionFailure,
    NetworkTimeout,
    PyMongoError,
    WaitQueueTimeoutError,
    WriteConcernError,
    WriteError,
)

from saferetry import _driver, _joining, events
from saferetry._left import end_left
from saferetry._steps import Pause, Steps, jittered
from saferetry._validation import require
from saferetry.errors import RetryRefusedError
from saferetry.refusals import MultiWrite, is_multi
from saferetry.settings import Settings

_FIRST_WAIT, _LONGEST_WAIT = 0.1, 1.0  # seconds, before jitter
SHARE = 0.95  # of the socket timeout: the server stops before the client leaves
STOPPED = 50  # MaxTimeMSExpired
LOGIN_REFUSED = (18, 8000)  # for a moment, if it worked before
_LOGIN = 3.0  # seconds for which a refused login may mean a server that starts
_HALF_DONE = (_driver.RETRYABLE_CODES | {STOPPED, 11601}) - {
    10107,
    13435,
}  # "not primary" is said before anything is done
_REPORTS_AGAIN = 13  # wire version of server 5.0: an unordered insert sent again reports its failed members again

_log = logging.getLogger("saferetry")
_DocumentType = TypeVar("_DocumentType", bound=Mapping[str, Any])


class _Call(_driver.Sending):
    """One call: which errors are retried, for how long, and the time limit that each of its commands gets."""

    _number: int | None = None  # of the latest command; 0: it has none; None: nothing was sent yet
    _may_repeat = True  # whether the latest command takes effect once, however often it is sent
    _limit: int | None = None  # milliseconds that we have given the latest command
    _multi_write: MultiWrite | None = None
    _network_error: ConnectionFailure | None = None
    _patience = _socket_timeout = 0.0  # seconds

    def steps(self) -> Steps[Any]:
        """Make the call, and make it again for as long as that is safe and may help."""
        is_timed = (
            _driver.time_left() is not None
        )  # by `pymongo.timeout` or `timeoutMS`: the driver goes on until it is over
        self._patience, self._socket_timeout = (0.0, 0.0) if is_timed else self._client._times
        self._began = time.monotonic()
        self._deadline = self._began + self._patience  # no attempt begins after it
        try:
            for attempt in count(1):
                try:
                    result = yield self.run
                except PyMongoError as exc:
                    yield from self._go_on_after(exc, attempt)
                except RetryRefusedError as exc:
                    self._tell("refused", exc)
                    raise
                except _driver.NOT_SENT as exc:  # perhaps after other parts of a bulk
                    if self._multi_write:
                        yield from self._remember_if_begun(self._multi_write, exc)
                    raise
                except BaseException:  # a cancellation or a signal: the server may still be at it
                    _driver.forget(self._session)
                    if self._multi_write:
                        self._multi_write.remember()
                    raise
                else:
                    if self._multi_write:
                        yield from self._remember_if_begun(self._multi_write, None)
                    return result
        finally:
            self.end()
            self._network_error = None  # its traceback holds this frame

    def sending(self, command: MutableMapping[str, Any], conn: Any, *, numbered: bool) -> None:
        """Refuse a multi-document write that must not be repeated; put in the time limit."""
        if not (self._client._has_worked or conn.is_repl or conn.is_mongos):
            _log.warning(
                "%s is a standalone server: writes cannot be retried. Start mongod with --replSet",
                conn.address,
            )
        if self._number is None and not numbered and not self._is_read:
            self._refuse_repetition(command)
        self.is_sent = True
        number = command["txnNumber"] if numbered else 0
        is_again = number == self._number
        if not is_again:  # each command of a bulk has its own time
            self._number = number
            self._deadline = time.monotonic() + max(self._patience, 3 * self._socket_timeout)
        if (
            self._socket_timeout and command.get("maxTimeMS", self._limit) == self._limit
        ):  # else it is the user's
            self._limit = command["maxTimeMS"] = self._limit_of(command, is_again=is_again)
            if self._limit is None:
                del command["maxTimeMS"]
        is_unordered_insert = self._bulk and not self._bulk.ordered and "insert" in command
        self._may_repeat = self._is_read or (
            numbered and (not is_unordered_insert or conn.max_wire_version >= _REPORTS_AGAIN)
        )

    def heard(self, _reply: Mapping[str, Any]) -> None:
        """Note that the client is logged in."""
        self._client._has_worked = True

    def _limit_of(self, command: Mapping[str, Any], *, is_again: bool) -> int | None:
        """Return when the server stops what the client no longer waits for. Without it each retry leaves a copy at work."""
        seconds = SHARE * self._socket_timeout
        if self._is_read:
            if is_again or not has_one_reply(command, self._operation):
                return None
        elif not self._number:
            return None  # half done is worse than late
        elif self._bulk or is_again:
            seconds = max(seconds, self._deadline - time.monotonic())
        return min(int(seconds * 1000), 2**31 - 1)

    def _refuse_repetition(self, command: Mapping[str, Any]) -> None:
        if self._bulk:
            operations = [operation for _, operation in self._bulk.ops]
        else:
            operations = [*command.get("updates", ()), *command.get("deletes", ())]
        if any(map(is_multi, operations)):
            collection = (
                self._bulk.collection if self._bulk else _driver.closure_of(self.function)["self"]
            )
            self._multi_write = MultiWrite(collection, operations, command.get("let"))
            self._multi_write.check()

    def _remember_if_begun(self, write: MultiWrite, exc: Exception | None) -> Steps[bool]:
        """Remember a write that has begun and ended with an error; if `exc` is None, that may be a coming `BulkWriteError`."""
        refused = [exc.details] if isinstance(exc, WriteError) else []
        counts = _driver.counts_of(self.function) if self._bulk else {"writeErrors": refused}
        if exc is None and not (counts["writeErrors"] or counts.get("writeConcernErrors")):
            return False
        return (yield from write.remember_if_begun(counts))

    def _go_on_after(self, exc: PyMongoError, attempt: int) -> Steps[None]:
        """Wait and get ready for another attempt, or raise what leaves."""
        if self._limit and getattr(exc, "code", None) == STOPPED:
            # As a write concern error it means: applied, but no longer waited for the other nodes. The same write again waits.
            stopped, exc = (
                exc,
                NetworkTimeout(
                    "it took longer than the socket timeout and was stopped on the server"
                ),
            )
            exc.__cause__ = stopped
        for error in (
            self._last_error,
            exc,
        ):  # the driver's second attempt may hide the error of its first
            if isinstance(error, ConnectionFailure):
                self._network_error = error
        may_help = self._may_help(exc)
        if may_help and time.monotonic() < self._deadline:
            self._tell("resent", exc)
            _driver.forget(self._session)  # whatever interrupts us
            yield Pause(jittered(attempt, _FIRST_WAIT, _LONGEST_WAIT))
            try:
                with pymongo.timeout(max(self._deadline - time.monotonic(), 0.001)):
                    yield self._get_server
                    if isinstance(exc, NetworkTimeout) and not self._is_read:
                        yield from end_left(
                            self._client
                        )  # one of them may hold what this write needs
                return self.again(exc)
            except PyMongoError:
                pass  # there is none, or the client was closed
        if may_help or not self.is_sent:  # else it is the server's answer
            exc = self._network_error or exc
        is_in_doubt = not self._may_repeat and _is_in_doubt(exc)
        if self._multi_write and is_in_doubt:
            self._multi_write.remember()
        elif self._multi_write:
            is_in_doubt = yield from self._remember_if_begun(self._multi_write, exc)
        if is_in_doubt:
            exc.add_note(
                "saferetry: this write may have taken effect in part or whole. It was not repeated."
            )
        if isinstance(exc, ConnectionFailure):
            if self._may_repeat:
                exc.add_note(f"saferetry: {self._what_was_done()}")
            self._tell("gave_up", exc)
        raise exc

    def _may_help(self, exc: PyMongoError) -> bool:
        """Tell whether another attempt is safe, and may end otherwise."""
        if exc.has_error_label("SystemOverloadedError") and self._network_error is None:
            return False  # the driver has retried as the server asked
        code = getattr(exc, "code", None)
        if self._number is None:
            if code in LOGIN_REFUSED:  # else it is a wrong password
                return self._client._has_worked and time.monotonic() - self._began < _LOGIN
            return isinstance(exc, ConnectionFailure) and not isinstance(exc, WaitQueueTimeoutError)
        if not self._may_repeat or not self.is_sent:
            return self._may_repeat  # the error of a connection that could not be made says nothing about what was sent before
        if not self._is_read:  # one that we have stopped has no label
            return isinstance(exc, NetworkTimeout) or exc.has_error_label("RetryableWriteError")
        if isinstance(exc, NetworkTimeout) and not self._limit:
            return False  # it would be as slow again
        return isinstance(exc, ConnectionFailure) or code in _driver.RETRYABLE_CODES

    def _what_was_done(self) -> str:
        seconds = time.monotonic() - self._began
        if self._number is None:
            return f"there was no connection for {seconds:.1f} s, so nothing was sent."
        if self._is_read:
            return f"retried for {seconds:.1f} s."
        each = "each part of it" if self._bulk else "it"
        return (
            f"retried for {seconds:.1f} s as the same write: {each} took effect once or not at all."
        )

    def _tell(self, kind: events.Kind, exc: Exception) -> None:
        name = getattr(self._operation, "value", self._operation)  # newer drivers have an enum
        events.tell(kind, app=None, handler=name, seconds=time.monotonic() - self._began, exc=exc)


def _in_time(seconds: float, steps: Steps[Any]) -> Steps[Any]:
    """Make a call within the client's `timeoutMS`, unless there is a `pymongo.timeout` around it."""
    with pymongo.timeout(seconds) if _driver.given_time() is None else nullcontext():
        return (yield from steps)


def has_one_reply(command: Mapping[str, Any], operation: str) -> bool:
    """Tell whether a read is over with its first reply: a limit on a cursor would count over all its batches."""
    name = next(iter(command))
    return (
        name in ("count", "distinct")
        or "singleBatch" in command
        or (name == "aggregate" and operation == "count")
    )


def _is_in_doubt(exc: PyMongoError) -> bool:
    """Tell whether a write that was sent once may have taken effect."""
    code = (getattr(exc, "details", None) or {}).get("code")
    return (
        isinstance(exc, WriteConcernError)
        or code in _HALF_DONE
        or (isinstance(exc, ConnectionFailure) and code is None)
    )


_CALLS = {
    half: type("Call", (_Call, half.retryable), {"half": half})
    for half in (_driver.THREADS, _driver.ASYNCIO)
}


class _SameWriteAgain:
    """What both clients do in another way than the driver's."""

    _saferetry: Settings
    _times: tuple[float, float]  # seconds: how long a call is retried, and the socket timeout
    _looked = 0.0  # when it looked for transactions that were left open
    _has_worked = False  # whether it was connected, and logged in, at least once

    if not TYPE_CHECKING:  # there PyMongo's own signature tells the type of the documents

        def __init__(self, *args: Any, saferetry: Settings | None = None, **kwargs: Any) -> None:
            self._saferetry = Settings() if saferetry is None else saferetry
            require(
                isinstance(self._saferetry, Settings),
                "MongoClient(saferetry=...) takes saferetry.Settings(retry_ms=...)",
            )
            given = " ".join(map(str, (*args[:1], kwargs.get("host"), *kwargs)))
            if self._saferetry.socket_timeout_ms and not re.search(
                r"\b(socket)?timeoutms", given, re.IGNORECASE
            ):
                kwargs["socketTimeoutMS"] = self._saferetry.socket_timeout_ms
            super().__init__(*args, **kwargs)
            if not self.options.retry_writes:
                _log.warning(
                    "retryWrites=false in the URI: a lost reply may double a write. Leave it out"
                )
            options, patience = self.options, self._saferetry.retry_ms / 1000
            patience = min(patience, options.server_selection_timeout)
            self._times = patience, (patience and options.pool_options.socket_timeout) or 0.0

    def _start_session(self, implicit: bool, **options: Any) -> Any:  # noqa: FBT001
        """Start a session of ours, which shows each command, as the driver starts its own."""
        half = _driver.half_of(self)
        return half.session(self, half.unused(), SessionOptions(**options), implicit)

    def _retry_internal(
        self, func: Any, session: Any, bulk: Any, operation: Any, **rest: Any
    ) -> Any:
        """Make a call: as part of a record, or as the same write again, or leave it to the driver."""
        half = _driver.half_of(self)
        sent = _driver.whole(func, bulk) if hasattr(bulk, "collection") else func
        is_users = session is not None and not session._implicit
        is_drivers = (
            self._saferetry.disabled
            or session is None
            or is_users
            or (
                rest.get("is_read") and not rest["retryable"]
            )  # also `db.command`, `$out` and `$merge`
            or (bulk is not None and sent is func)  # client.bulk_write
        )
        if not is_drivers:
            steps = _CALLS[half](self, sent, bulk, operation, session=session, **rest).steps()
            return half.play(
                steps if self.options.timeout is None else _in_time(self.options.timeout, steps)
            )  # type: ignore[attr-defined]
        arguments = {"session": session, "bulk": bulk, "operation": operation, **rest}
        drivers = partial(super()._retry_internal, sent, **arguments)  # type: ignore[misc]
        if record := _joining.record_of(session):
            return _joining.play_outside(
                record.statement(drivers, {"func": func, **arguments}), self
            )
        if is_users and (record := _joining.around.get()) and record.session_for(self):
            raise record.refuse(*_joining.OWN_SESSION)
        return drivers()


class MongoClient(_SameWriteAgain, pymongo.MongoClient[_DocumentType]):  # type: ignore[misc]
    """`pymongo.MongoClient`, each of whose writes is retried as the same write: it happens once.

    It takes what PyMongo's takes, and behaves the same but for what follows a lost connection, a slow or a changing
    primary. It can be used from many threads.

    Args:
        saferetry: the settings; by default they are read from the environment.

    Raises:
        ConfigurationError: a setting is unusable.

    Example:
        client = MongoClient("mongodb://localhost:27017/shop?replicaSet=rs0&socketTimeoutMS=10000")
    """

    if TYPE_CHECKING:

        def __enter__(self) -> Self: ...


class AsyncMongoClient(_SameWriteAgain, pymongo.AsyncMongoClient[_DocumentType]):  # type: ignore[misc]
    """`pymongo.AsyncMongoClient`, each of whose writes is retried as the same write: see `MongoClient`."""

    if TYPE_CHECKING:

        async def __aenter__(self) -> Self: ...
