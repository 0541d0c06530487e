"""The errors that saferetry raises. Those of the driver and of handlers pass through unchanged."""

from __future__ import annotations


class SafeRetryError(Exception):
    """Base class. It is neither a `ValueError` nor a `PyMongoError`, which handlers often catch."""


class ConfigurationError(SafeRetryError):
    """A setting, an argument or a decorated function is invalid. The message gives the remedy."""


class DriverMismatchError(SafeRetryError):
    """The installed PyMongo lacks something that saferetry needs. Nothing was sent."""


class RetryRefusedError(SafeRetryError):
    """A multi-document write was retried although it may have taken effect. Nothing was sent."""


class KeyReusedError(SafeRetryError):
    """An idempotency key was reused for different work. The handler did not run."""


class RefusedInRecordError(SafeRetryError):
    """An operation cannot join the handler's transaction. Nothing was sent or committed."""
