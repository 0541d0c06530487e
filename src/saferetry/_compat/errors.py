"""The errors that only the API of release 0.1 raises."""

from __future__ import annotations

from saferetry._compat.reports import WriteView
from saferetry.errors import ConfigurationError, RetryRefusedError, SafeRetryError


class UsageError(ConfigurationError, ValueError):
    """A `ConfigurationError` that is also a `ValueError`, as it was in 0.1."""


class UnsettledWriteError(SafeRetryError):
    """Under `strict`, a record has swallowed the error of a write with an unknown outcome."""

    def __init__(self, message: str, *, writes: tuple[WriteView, ...] = ()) -> None:
        super().__init__(message)
        self.writes = writes


class UnprotectedWriteError(SafeRetryError):
    """Under `strict`, a write is outside a record or not retryable. Nothing was sent."""


class TakenOverError(SafeRetryError):
    """A concurrent call may still complete the record. Do not commit its offset."""


class PartitionLostError(SafeRetryError):
    """The record's partition belongs to another consumer. Do not commit its offset."""


class DeadLetterError(SafeRetryError):
    """The broker did not acknowledge a dead letter. Do not commit the message's offset."""


def require(condition: object, message: str) -> None:
    """Raise a `UsageError` with this message unless the condition is true."""
    if not condition:
        raise UsageError(message)


def retry_refused(subject: str, reason: str, writes: tuple[WriteView, ...]) -> RetryRefusedError:
    """Return a refusal with the attributes that it had in 0.1."""
    error = RetryRefusedError(
        f"{subject} was not executed again: {reason}, and could be repeated. To make it safe to "
        'retry, use guarantee "transaction" or @app.once'
    )
    error.reason = reason
    error.writes = writes
    return error
