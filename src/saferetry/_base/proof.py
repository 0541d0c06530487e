"""The proof that a call has changed nothing, which its error carries to `may_have_been_applied`.

An operation gives the proof. Whatever consists of several operations takes it away again.
"""

from saferetry._base.steps import Steps
from saferetry._base.tracebacks import chain_of
from saferetry.errors import _CHANGED_NOTHING, _hides_a_write, may_have_been_applied

# The beginning of the note for an operation that was never sent, and its end if there is proof.
NO_CONNECTION = "saferetry: there was no connection"
NOTHING_SENT = ", so nothing was sent."


def record_outcome(
    error: Exception, *, has_changed_nothing: bool, callers_error: BaseException | None = None
) -> None:
    """Store what is known about an operation. All that an error has ended must have the proof.

    `callers_error` was being handled when the operation began. It may not be in the error's chain
    yet: after asyncio has thrown an exception into a task, a coroutine cannot see what its callers
    are handling, and Python chains the two errors only when the new one reaches that caller.
    """
    if not has_changed_nothing:
        withdraw_proof(error)  # its cause may be that of an inner read, such as of a key vault
    attributes = vars(error)
    attributes[_CHANGED_NOTHING] = has_changed_nothing and attributes.get(_CHANGED_NOTHING, True)
    # A pickled copy loses the chain, so the error itself must carry the chain's answer.
    if may_have_been_applied(error) or _hides_a_write(callers_error, seen=set()):
        _withdraw_own_proof(error)


class CompoundCall:
    """A context around the application's code, which may have written before an operation failed.

    It takes the proof from an error that leaves it, and from that error's causes and members.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, exc: BaseException | None, _traceback: object) -> None:
        if exc is not None:
            withdraw_proof(exc)


def as_compound_call[T](steps: Steps[T]) -> Steps[T]:
    """Run steps in a `CompoundCall`."""
    with CompoundCall():
        return (yield from steps)


def withdraw_proof(error: BaseException) -> None:
    """Take the proof from an error, and from its causes and members."""
    for each in chain_of(error):
        _withdraw_own_proof(each)


def _withdraw_own_proof(error: BaseException) -> None:
    attributes = vars(error)
    if not attributes.get(_CHANGED_NOTHING):
        return
    attributes[_CHANGED_NOTHING] = False
    if notes := attributes.get("__notes__"):
        error.__notes__ = [str(note).replace(NOTHING_SENT, ".") for note in notes]
