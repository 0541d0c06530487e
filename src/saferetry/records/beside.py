"""Calls in a handler's context that are not made in its transaction."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from pymongo.errors import PyMongoError

from saferetry._steps import Pause, Steps
from saferetry.errors import RefusedInRecordError
from saferetry.records.troubles import Trouble, is_passing

DDL = ("createIndexes", "listIndexes")  # what no transaction can do, and what needs none
_WITH_CURSOR = ("find", "aggregate", "getMore")  # which keeps the session of the transaction
TOO_LATE = (
    "the function that this operation belongs to has ended, or failed: let it wait for its tasks. Start what is to outlive it "
    "before the call, or with asyncio.create_task(..., context=contextvars.Context())"
)


def refuse_commands(arguments: Mapping[str, Any], transaction: Any) -> None:
    """Refuse a call that a transaction cannot take back."""
    if arguments.get("is_run_command"):
        raise transaction.refuse(
            "db.command", "use the collection's methods, or call it before or after the record"
        )
    if arguments.get("is_aggregate_write"):
        raise transaction.refuse("$out and $merge", "aggregate before or after the record")


def make_beside(call: Callable[..., Any], transaction: Any) -> Steps[Any]:
    """Make a call outside the transaction. If the server cannot now, the handler runs again, whatever it makes of the error."""
    try:
        return (yield partial(call, session=None))
    except PyMongoError as exc:
        if is_passing(exc):
            transaction.lose(Trouble.NOT_NOW, exc)
        raise


def make_afterwards(
    client: Any, arguments: Mapping[str, Any], end: Callable[[], str]
) -> Steps[Any]:
    """Make a call that began during the commit, by a task that nobody waits for, like one that begins after it."""
    while end() == "being committed":
        yield Pause(0.001)
    if end() != "committed" or arguments["operation"] in _WITH_CURSOR:
        raise RefusedInRecordError(TOO_LATE)
    session = client._start_session(implicit=True, causal_consistency=False)
    try:
        return (yield partial(client._retry_internal, **{**arguments, "session": session}))
    finally:
        yield session.end_session
