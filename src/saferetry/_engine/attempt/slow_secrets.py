"""The advice for a handler whose nested calls have spent long on the slow hashes of their secrets.

Any other call computes its hash before its transaction begins, but a nested one cannot. The server
aborts a transaction after 60 seconds by default, which a thousand new passwords take.
"""

from saferetry._base.warn_once import warn_once
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.budget import CallHistory

_WORTH_A_NOTE = 2.0  # seconds
_WORTH_A_WARNING = 30.0  # seconds; a worker has no caller who would see the note

_ADVICE = (
    "the slow hashes of secrets in nested calls have taken %.0f s, and can outlast a transaction. "
    "Make fewer such calls in one handler, or list only their other parameters in same=(...), "
    "which skips a call that differs only in the secret"
)


def count_stretching(seconds: float, label: CallLabel, history: CallHistory) -> None:
    """Add the time of a nested call's hashes to that of the enclosing work."""
    history.seconds_stretching += seconds
    if history.seconds_stretching >= _WORTH_A_WARNING:
        handler = (label.app, label.handler)
        warn_once(handler, f"%s: {_ADVICE}", label.handler, history.seconds_stretching)


def note_stretching(error: BaseException, history: CallHistory) -> None:
    """Name those hashes in the error with which a call gives up, if they may be its cause."""
    if history.seconds_stretching >= _WORTH_A_NOTE:
        error.add_note(f"saferetry: {_ADVICE % history.seconds_stretching}.")
