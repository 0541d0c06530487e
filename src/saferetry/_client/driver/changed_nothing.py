"""The one decision on whether a call of the driver that has failed has changed nothing.

It rests on how far the operation has come, and never on its error: that of a resend, such as a
rejection or a server selection timeout, says nothing about the sends before it.
"""

import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

from pymongo.errors import PyMongoError

from saferetry._base.proof import record_outcome
from saferetry._base.steps import Steps
from saferetry._client.driver.operation import TRANSACTION_ENDS, Operation
from saferetry._frameworks.clients import ODM_PACKAGES

_COMPOUND_PACKAGES = ("gridfs.", *ODM_PACKAGES)


def has_changed_nothing(operation: Operation) -> bool:
    """Return whether there is proof for the call that is running this operation right now."""
    if operation.name in TRANSACTION_ENDS:
        return False  # an earlier call of `commit_transaction` may have committed
    if operation.name == "getMore":
        return False  # its cursor is dead and has lost its results, and it may have run a `$merge`
    if operation.has_had_connection and not operation.only_reads:
        return False
    return not _is_in_compound_call()


def with_outcome[T](operation: Operation, steps: Steps[T]) -> Steps[T]:
    """Run an operation's steps, and store in their error whether the call has changed nothing."""
    callers_error = sys.exception()
    try:
        return (yield from steps)
    except PyMongoError as exc:
        has_proof = has_changed_nothing(operation)
        record_outcome(exc, has_changed_nothing=has_proof, callers_error=callers_error)
        raise


def select_for_unacknowledged_bulk(select: Callable[[], Any]) -> Steps[Any]:
    """Select the server for a bulk write with `w=0`, which is no `Operation`, before it is sent."""
    callers_error = sys.exception()
    try:
        return (yield select)
    except PyMongoError as exc:
        has_proof = not _is_in_compound_call()
        record_outcome(exc, has_changed_nothing=has_proof, callers_error=callers_error)
        raise


def _is_in_compound_call() -> bool:
    stack = traceback.walk_stack(sys._getframe(1))
    return any(_is_compound_call(frame) for frame, _ in stack)


def _is_compound_call(frame: FrameType) -> bool:
    """Return whether a frame is of a library's call that has effects between its operations.

    These are the creation and the drop of an encrypted collection, and the calls of GridFS and of
    ODMs. Even when those fail in a read, they may have written, or have consumed a source.
    """
    module = str(frame.f_globals.get("__name__"))
    if module.startswith(_COMPOUND_PACKAGES):
        return True
    return module.startswith("pymongo.") and bool(frame.f_locals.get("encrypted_fields"))
