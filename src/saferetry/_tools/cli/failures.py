"""Which errors end a command with one line instead of a traceback, and what that line says."""

import sys
from typing import Protocol, runtime_checkable

from bson.errors import BSONError
from pymongo.errors import PyMongoError, ServerSelectionTimeoutError

from saferetry._base.error_codes import classify, infrastructure_cause
from saferetry._base.logins import rejection_in
from saferetry._base.secrets import conceal_uris
from saferetry._tools.cli.output import escape
from saferetry._tools.lab.process import LabError
from saferetry.errors import SafeRetryError

# What input, files and servers can cause. Anything else is a bug, whose report needs a traceback.
_EXPECTED = (SafeRetryError, PyMongoError, BSONError, LabError, ValueError, OverflowError, OSError)


class StartupOutageError(SafeRetryError):
    """The app could not be loaded, but a later start may succeed without any change."""


@runtime_checkable
class UsageError(Protocol):
    """An error of the argument parser, which is click or, in a newer typer, a private copy."""

    exit_code: int

    def format_message(self) -> str:
        """Say what is wrong with the arguments."""


def is_expected(error: Exception) -> bool:
    """Return whether `describe` tells a user all there is to know about the error."""
    return isinstance(error, _EXPECTED) or _is_from_kafka(error)


def outage_behind(error: Exception) -> BaseException | None:
    """Return the cause of an error in the app's own code, if it may pass by itself."""
    if (cause := infrastructure_cause(error)) is not None:
        return cause if classify(cause).may_pass and not rejection_in(cause) else None
    return next(filter(_is_unreachable, _wrapped_in(error)), None)


def describe(error: BaseException) -> str:
    """Return the cause in one line, without control characters or a URI's password."""
    if isinstance(error, UsageError):
        text = error.format_message()
    elif rejection := rejection_in(error):
        text = rejection
    elif isinstance(error, ServerSelectionTimeoutError):
        # A long description of the topology follows.
        text = f"cannot reach MongoDB: {str(error).partition(', Timeout:')[0]}"
    elif _is_from_kafka(error) and error.args and hasattr(error.args[0], "str"):
        text = f"Kafka: {error.args[0].str()}"
    else:
        text = str(error) or type(error).__name__
    text = conceal_uris(text, sys.argv)  # an error about a misplaced argument quotes it
    return escape(" ".join(line.strip() for line in text.split("\n")))


def _wrapped_in(error: BaseException) -> list[BaseException]:
    """Return an error and its declared causes, which HTTP clients pass as arguments too.

    An error that it has merely followed is none of them, because a fallback may have a bug.
    """
    found = [error]
    for each in found:
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else each.args
        for cause in (each.__cause__, *members):
            if isinstance(cause, BaseException) and cause not in found:
                found.append(cause)  # the outer loop goes on to it
    return found


def _is_unreachable(error: BaseException) -> bool:
    if _is_from_kafka(error) and error.args and hasattr(error.args[0], "code"):
        from saferetry._worker.kafka.errors import is_broker_unavailable  # noqa: PLC0415 - optional

        return is_broker_unavailable(error)
    return isinstance(error, ConnectionError | TimeoutError)


def _is_from_kafka(error: BaseException) -> bool:
    kafka = sys.modules.get("confluent_kafka")  # an optional dependency
    return kafka is not None and isinstance(error, kafka.KafkaException)
