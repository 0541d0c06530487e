"""The private names of PyMongo that a call of a client needs; those that records need besides are in `_joining`.

All reads and writes of a client end in `MongoClient._retry_internal`, while the session that the driver lent to the call
is still held. There a write can go out again with the same session id and transaction number, and the server's own table
answers it. The driver's retry object (`_ClientConnectionRetryable`) makes its own attempts; `Sending` is one that can be
asked for more.
"""

from __future__ import annotations

import math
import pkgutil
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import pymongo
from bson.errors import BSONError
from pymongo import helpers_shared
from pymongo.asynchronous import client_session as async_session
from pymongo.asynchronous import mongo_client as async_client
from pymongo.errors import AutoReconnect
from pymongo.synchronous import client_session as sync_session
from pymongo.synchronous import mongo_client as sync_client

from saferetry._steps import Steps, play, play_apart, play_async
from saferetry.errors import DriverMismatchError

_HALVES = (("synchronous", ""), ("asynchronous", "Async"))
_OF_EACH_HALF = {
    "mongo_client:{}MongoClient": "_retry_internal _start_session _get_bound_session",  # where all calls end; their sessions
    "mongo_client:_ClientConnectionRetryable": "run _get_server",  # one call on its way
    "mongo_client:_EmptyServerSession": "dirty mark_dirty",  # the server's part of a session that has sent nothing yet
    "client_session:{}ClientSession": "_apply_to _materialize _process_response _start_retryable_write",  # see `_shown`
}
_OF_BOTH = {
    "helpers_shared": "_RETRYABLE_ERROR_CODES",
    "_csot": "get_timeout remaining DEADLINE",
    "common:BaseObject": "_write_concern_for _read_preference_for",  # see `_joining`
}


def check_driver() -> None:
    """Look for each private name.

    Raises:
        DriverMismatchError: one is missing; the message names it and the driver's version.
    """
    places = {
        f"{half}.{place.format(prefix)}": names
        for place, names in _OF_EACH_HALF.items()
        for half, prefix in _HALVES
    }
    missing = []
    for place, names in (places | _OF_BOTH).items():
        try:
            found = pkgutil.resolve_name(f"pymongo.{place}")
        except (ImportError, AttributeError):
            found = None
        missing += [f"{place}.{name}" for name in names.split() if not hasattr(found, name)]
    if missing:
        raise DriverMismatchError(
            f"PyMongo {pymongo.version} lacks {', '.join(missing)}, which saferetry needs: install PyMongo 4.17 or newer, or a "
            "newer saferetry"
        )


check_driver()

RETRYABLE_CODES = (
    helpers_shared._RETRYABLE_ERROR_CODES
)  # what the driver's own retry takes for passing; reads carry no label
NOT_SENT = (
    BSONError,
    OverflowError,
    RecursionError,
    TypeError,
    ValueError,
)  # a command that could not be encoded
_UPDATE = 1  # `op_type` of a bulk's run of updates
given_time: Callable[[], float | None] = (
    pymongo._csot.get_timeout
)  # to `pymongo.timeout`: 0 lifts the client's `timeoutMS`
time_left: Callable[[], float | None] = (
    pymongo._csot.remaining
)  # seconds of a `pymongo.timeout`, or None outside any


class Sending:
    """One call on its way: the driver's own attempts, and more where `again` asks for them.

    Attributes:
        is_sent: whether the latest attempt has sent a command. If not, its error says nothing of this call.
        function: the driver's, which sends the call's commands by the connection that it gets.
        half: the driver's half that it belongs to.
    """

    half: Half

    is_sent = _had_number = False

    if TYPE_CHECKING:  # the driver's half of it
        _func: Any
        _last_error: Any

        def __getattr__(self, name: str) -> Any: ...

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Take what the driver's does, and see each command of the lent session."""
        super().__init__(*args, **kwargs)
        self._session.owner = self
        self.function, self._gets_number = self._func, self._retryable
        if not self._is_read:
            self._func = self._send_write

    def end(self) -> None:
        """Let go of the call: a cursor keeps its session, and would be kept by what refers to itself."""
        self._session.owner = self._func = self._last_error = None

    def again(self, last_error: Exception) -> None:
        """Let the next `run` be one attempt at the same command."""
        self._retryable = self._is_read  # else the driver would take a new number
        self._retrying, self._attempt_number, self._last_error = True, 1, last_error

    def _get_server(self) -> Any:  # each attempt begins with it
        self.is_sent = False
        return super()._get_server()  # type: ignore[misc]

    def _send_write(self, session: Any, conn: Any, numbered: bool) -> Any:  # noqa: FBT001
        # PyMongo 4.9 to 4.20 sends a write without its number while another thread's error has the server marked unknown: it
        # asks the description, not the connection. What once had its number never goes out without it.
        numbered = (
            numbered or self._had_number or (self._gets_number and (conn.is_repl or conn.is_mongos))
        )
        self._retryable = self._had_number = numbered
        run = self._bulk and self._bulk.ordered and self._bulk.current_run
        if numbered and run and run.op_type == _UPDATE:
            return self.half.play(self._resume_updates(session, conn, run))
        return self.function(session, conn, numbered)

    def _resume_updates(self, session: Any, conn: Any, run: Any) -> Steps[Any]:
        """Send an ordered bulk's updates again, without evaluating anew what had changed nothing the first time.

        The server remembers the updates that had an effect, not the others: those would see what their successors have
        done. An operator that does not exist tells which is which: what is remembered is answered from memory, all else
        is an error, and nothing is changed.
        """
        collection, first = self._bulk.collection, run.idx_offset
        members = run.ops[first : first + conn.max_write_batch_size]
        if (
            len(members) > 1 and not self._client.options.auto_encryption_opts
        ):  # it lets no operator pass that does not exist
            updates = [{"q": {}, "u": {"$saferetry": 1}}] * len(members)
            question = {"update": collection.name, "updates": updates, "ordered": False}
            place = {"session": session, "client": self._client, "retryable_write": True}
            reply = yield lambda: conn.command(collection.database.name, question, **place)
            no_effect = {error["index"] for error in reply.get("writeErrors", ())}
            last_effect = max(set(range(len(members))) - no_effect, default=0)
            for index in no_effect & set(
                range(last_effect)
            ):  # one that matches what it matched, and changes nothing
                kept = {
                    name: value for name, value in members[index].items() if name != "arrayFilters"
                }
                run.ops[first + index] = {**kept, "u": {"$setOnInsert": {"x": 1}}, "upsert": False}
        return (yield lambda: self.function(session, conn, True))


def _shown(drivers: Any) -> Any:
    """Return our class for the driver's sessions: its `owner` sees each command before it is encoded, and each reply."""

    class Session(drivers):  # type: ignore[misc]
        owner: Any = None

        def _apply_to(
            self,
            command: MutableMapping[str, Any],
            is_retryable: bool,
            read_preference: Any,
            conn: Any,
        ) -> None:  # noqa: FBT001
            if (
                self.owner is not None
                and not conn.supports_sessions
                and (is_retryable or not self._implicit)
            ):
                # The driver would say that the deployment has none: for good. A standalone server was refused before.
                raise AutoReconnect("this member is no primary any more, and no secondary yet")
            super()._apply_to(command, is_retryable, read_preference, conn)
            if self.owner is not None:
                self.owner.sending(command, conn, numbered=is_retryable)

        def _materialize(self, logical_session_timeout_minutes: int | None = None) -> None:
            # At a session's first use the driver swaps its placeholder for a pooled server session, and drops the dirty flag.
            before = self._server_session
            super()._materialize(logical_session_timeout_minutes)
            if before is not self._server_session and before.dirty:
                self._server_session.mark_dirty()

        def _process_response(self, reply: MutableMapping[str, Any]) -> None:
            super()._process_response(reply)
            if self.owner is not None:
                self.owner.heard(reply)

    return Session


class Half(NamedTuple):
    """One half of the driver: for threads, or for asyncio."""

    session: Any  # our class for its sessions
    unused: Any  # its own class for the server's part of a session that has sent nothing yet
    retryable: Any  # its own class for a call
    play: Callable[[Steps[Any]], Any]  # makes steps; in asyncio, returns what is to be awaited
    play_apart: Callable[
        [Steps[Any]], Any
    ]  # the same, but they go on where the caller is cancelled


_sync, _async = _shown(sync_session.ClientSession), _shown(async_session.AsyncClientSession)
THREADS = Half(
    _sync, sync_client._EmptyServerSession, sync_client._ClientConnectionRetryable, play, play
)  # type: ignore[attr-defined]
ASYNCIO = Half(
    _async,
    async_client._EmptyServerSession,
    async_client._ClientConnectionRetryable,
    play_async,
    play_apart,
)  # type: ignore[attr-defined]


def half_of(client: Any) -> Half:
    """Return the half of the driver that a client belongs to."""
    return ASYNCIO if isinstance(client, pymongo.AsyncMongoClient) else THREADS


def is_async(client: Any) -> bool:
    """Tell whether a client is asyncio's."""
    return half_of(client) is ASYNCIO


def loop_of(client: Any) -> Any:
    """Return the running event loop that an `AsyncMongoClient` belongs to, or None."""
    return client._loop if client._loop is not None and client._loop.is_running() else None


@contextmanager
def own_time(seconds: float, *, least: float | None = None) -> Iterator[None]:
    """Give this time to what follows, whatever `pymongo.timeout` is around it; or what that has left, but `least`."""
    left = time_left()
    if least is not None and left is not None:
        seconds = max(least, min(left, seconds))
    token = pymongo._csot.DEADLINE.set(math.inf)
    try:
        with pymongo.timeout(seconds):
            yield
    finally:
        pymongo._csot.DEADLINE.reset(token)


def whole(function: Callable[..., Any], bulk: Any) -> Callable[..., Any]:
    """Return a bulk's function that sends all of it, or what is left of it.

    PyMongo 4.9 to 4.20 takes a bulk that never got a connection for one in its middle, sends its first run of equal kinds,
    drops the rest and returns without an error.
    """

    def send(*arguments: Any) -> Any:
        bulk.retrying = bulk.current_run is not None
        return function(*arguments)

    return send


def rewind(function: Callable[..., Any], bulk: Any) -> bool:
    """Let a bulk's function send it from the beginning, without refused members; tell whether anything is left."""
    cells = _cells(function)
    refused, end = getattr(bulk, "refused", {}), len(bulk.ops)
    end = min(refused, default=end) if bulk.ordered else end
    runs = []
    for run in bulk.gen_ordered() if bulk.ordered else bulk.gen_unordered():
        left = [
            at for at, index in enumerate(run.index_map) if index < end and index not in refused
        ]
        run.index_map, run.ops = [run.index_map[at] for at in left], [run.ops[at] for at in left]
        runs += [run] if left else []
    cells["generator"].cell_contents, counts = iter(runs), cells["full_result"].cell_contents
    cells["full_result"].cell_contents = {
        name: [] if isinstance(count, list) else 0 for name, count in counts.items()
    }
    bulk.current_run, bulk.next_run, bulk.retrying, bulk.started_retryable_write = (
        None,
        None,
        False,
        False,
    )
    return bool(runs)


def leave_out(bulk: Any, errors: list[dict[str, Any]]) -> None:
    """Let a bulk's refused members be left out of what is sent again."""
    bulk.refused = getattr(bulk, "refused", {}) | {error["index"]: error for error in errors}


def closure_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Return what a function of the driver's has captured: its collection ("self"), its command, a bulk's result."""
    return {name: cell.cell_contents for name, cell in _cells(function).items()}


def counts_of(whole_bulk: Callable[..., Any]) -> Any:
    """Return what a bulk has done so far, errors too: see `whole`."""
    return closure_of(closure_of(whole_bulk)["function"])["full_result"]


def read_batch_by_batch(function: Callable[..., Any]) -> None:
    """Let a cursor ask for each batch. An exhaust cursor waits for them, for ever where its transaction was made again."""
    read: Any = closure_of(function).get("operation")
    if hasattr(read, "exhaust"):
        read.exhaust = False


def _cells(function: Callable[..., Any]) -> dict[str, Any]:
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def forget(session: sync_session.ClientSession | async_session.AsyncClientSession) -> None:
    """Keep a session of our clients out of the driver's pool: what is still under way with it would strike the next call.

    This also holds for a session that has sent nothing yet. One that has ended is left alone.
    """
    if not session.has_ended:
        session._server_session.mark_dirty()


def begin_anew(session: Any) -> None:
    """Let the next statement begin a new transaction on this session."""
    session._start_retryable_write()
    session._transaction.set_starting()
