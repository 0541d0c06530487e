"""Shows a record the calls of PyMongo's public methods, and refuses what it must not send.

The methods are patched for the whole process, so the writes of plain clients count too.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from gridfs import AsyncGridOutCursor, GridOutCursor
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.asynchronous.mongo_client import AsyncMongoClient
from pymongo.synchronous.collection import Collection
from pymongo.synchronous.database import Database
from pymongo.synchronous.mongo_client import MongoClient
from wrapt import wrap_function_wrapper

from saferetry._base import own_collections
from saferetry._base.steps import Steps, run, run_async
from saferetry._compat.budget import record_deadline
from saferetry._compat.calls import COMMANDS, DEFINITIONS, METADATA, METHODS, Call
from saferetry._compat.clients import is_ours, overshoot_of
from saferetry._compat.errors import UnprotectedWriteError, require
from saferetry._compat.records import (
    ClientFound,
    Record,
    current_record,
    open_records,
    record_in_context,
)
from saferetry._compat.retries import RecordRetryLoop
from saferetry._compat.settings import log_once, settings_of
from saferetry._compat.writes import track
from saferetry._driver.binding import (
    current_transaction,
    install_binding,
    run_outside_transaction,
    transaction_of,
)
from saferetry._driver.operation import Operation
from saferetry._driver.types import AnyClient, AnySession
from saferetry._retry.client_state import ClientState, state_of
from saferetry._retry.compat_hooks import compat_hooks
from saferetry._retry.guard.repeatable import is_repeatable
from saferetry._retry.loop import RetryLoop
from saferetry._transaction.key_vault import install_key_vault_rules

OWNERS = (Collection, AsyncCollection, Database, AsyncDatabase, MongoClient, AsyncMongoClient)
GRIDFS_CURSORS: tuple[Any, ...] = (GridOutCursor, AsyncGridOutCursor)

_OWN_COLLECTIONS = frozenset(each.name for each in own_collections.ALL)

marker_namespaces: set[str] = set()

_current_call: ContextVar[Call | None] = ContextVar("saferetry_call", default=None)


@cache
def install() -> None:
    """Patch PyMongo and set the core's hooks, once."""
    install_binding()
    install_key_vault_rules()
    for owner in OWNERS:
        for name in vars(owner).keys() & METHODS:
            runner = run_async if inspect.iscoroutinefunction(vars(owner)[name]) else run
            wrap_function_wrapper(owner, name, partial(_intercept, runner, name))
    for cursor in GRIDFS_CURSORS:
        cursor.session = property(partial(_applications_session, cursor.session.fget))
    compat_hooks.new_retry_loop = _new_retry_loop
    compat_hooks.operations_take_shares = False  # in 0.1, records alone shared a poll
    compat_hooks.stays_outside = _stays_outside
    compat_hooks.before_memory_call = _find_mock_client


def _find_mock_client(client: AnyClient) -> None:
    """Let a transactional handler without `client=` find a `MockClient`, as it does a real one."""
    record = current_record()
    choice = None if record is None else record.transaction_choice()
    if record and choice and not choice.is_final and client is not choice.client:
        check_client(client, record)


def _new_retry_loop(operation: Operation, session: AnySession, state: ClientState) -> RetryLoop:
    """Apply the record's rules to the application's own calls."""
    record = current_record()
    if record is not None:
        choice = record.transaction_choice()
        if choice is None and _current_call.get() is not None:
            return RecordRetryLoop(operation, session, state, record)
        if choice is not None and choice.client is None and not operation.is_read:
            check_client(operation.client, record)  # its method was bound before `install`
    return RetryLoop(operation, session, state)


def _stays_outside(client: AnyClient) -> bool:
    """Let a plain client read beside a record's transaction. Its writes would be repeated."""
    call = _current_call.get()
    may_write = call is not None and call.may_write
    return not (is_ours(client) or current_record() is None or may_write)


def _applications_session(
    original: Callable[[object], AnySession | None], cursor: object
) -> AnySession | None:
    """Hide the handler's session, which GridFS would refuse. The files join by themselves."""
    session = original(cursor)
    return None if transaction_of(session) else session


def _intercept(
    runner: Callable[[Steps[Any]], Any],
    method: str,
    original: Callable[..., Any],
    owner: Any,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Any:
    client = owner
    namespace = ""
    if isinstance(owner, Collection | AsyncCollection):
        client = owner.database.client
        namespace = owner.full_name
    elif isinstance(owner, Database | AsyncDatabase):
        client = owner.client
        namespace = owner.name
    return runner(observe(Call(client, owner, namespace, method, original, args, dict(kwargs))))


def is_bookkeeping(call: Call) -> bool:
    """Return whether a call concerns one of saferetry's own collections."""
    _database, _, collection = call.namespace.partition(".")
    is_reserved = call.namespace in marker_namespaces or collection in _OWN_COLLECTIONS
    return is_reserved and is_ours(call.client)


def observe(call: Call) -> Steps[Any]:
    """Make a call under the rules of the current record."""
    if _current_call.get() or is_bookkeeping(call):
        return (yield call.send)
    token = _current_call.set(call)
    try:
        record = current_record()
        if record is not None:
            return (yield from _call_in_record(call, record))
        if call.may_write:
            _check_stray_write(call)
        return (yield call.send)
    finally:
        _current_call.reset(token)


def _call_in_record(call: Call, record: Record) -> Steps[Any]:
    if call.method in METADATA:  # MongoDB forbids these in a transaction
        return (yield partial(run_outside_transaction, track(call, record), call.client))
    if is_ours(call.client):
        check_client(call.client, record)
    if current_transaction.get() is not None or not is_ours(call.client):
        return (yield from track(call, record))
    require(
        call.namespace or call.method != "bulk_write" or record.derived_ids is None,
        "derive_ids does not cover client.bulk_write: use collection.bulk_write",
    )
    if call.may_write and _is_strict(call) and not is_repeatable.get():
        yield from _require_retryable(call)
    seconds = record.remaining() + overshoot_of(call.client)
    if call.method in DEFINITIONS + COMMANDS:
        seconds = math.inf
    with record_deadline(seconds):
        return (yield from track(call, record))


def check_client(client: AnyClient, record: Record) -> None:
    """Let a transactional handler use one client only.

    Raises:
        ClientFound: the handler must start again, in a transaction of this client.
    """
    choice = record.transaction_choice()
    if choice is None:
        return
    if choice.found is None and client is not choice.client and not choice.is_final:
        choice.found = client
    if choice.found is not None:
        raise ClientFound
    choice.is_final = True
    if client is not choice.client and (transaction := current_transaction.get()):
        raise transaction.refuse("a second client", "use the handler's own client")


def _check_stray_write(call: Call) -> None:
    """Account for a write outside any record, which a record's thread may have started."""
    if is_ours(call.client) and not state_of(call.client).settings.disabled:
        require(
            record_in_context.get() is None,
            f"{call} was not sent, because its record has ended: wait for threads and tasks "
            "inside the record",
        )
    if _is_strict(call) and current_transaction.get() is None:
        raise UnprotectedWriteError(
            f"{call} is outside any record, which strict refuses: move it into a handler, or "
            "give its thread propagate(fn)"
        )
    for record in open_records.copy():
        record.other_effect = f"{call} ran outside the record, perhaps in one of its threads"
        log_once("a write ran beside an open record. If it belongs to it, use propagate(fn)")


def _is_strict(call: Call) -> bool:
    if not is_ours(call.client):
        return False
    settings = settings_of(call.client)
    return settings.strict and not settings.disabled


def _require_retryable(call: Call) -> Steps[None]:
    is_retryable = (
        call.is_retryable
        and call.owner.write_concern.acknowledged
        and call.kwargs.get("session") is None
    )
    if not (is_retryable and (yield from call.client_retries_writes())):
        raise UnprotectedWriteError(
            f"{call} is not a retryable write here, which strict refuses: use guarantee "
            '"transaction", or repeatable() if it may run twice'
        )
