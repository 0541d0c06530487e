"""The way into `_compat`, which is imported only when a name of release 0.1 is used."""

from __future__ import annotations

import importlib
import inspect
import sys
import warnings
from typing import Any

# By public module and name: the module in `_compat`, and the replacement.
NAMES = {
    "saferetry": {
        "Budget": ("budget", "saferetry.kafka.Budget"),
        "CallReport": ("reports", "the error's notes"),
        "Outcome": ("reports", "the error's notes"),
        "Record": ("records", "saferetry.events"),
        "RecordKey": ("keys", "App.once(key=...)"),
        "WriteView": ("reports", "saferetry.events"),
        "current_record": ("records", "saferetry.events"),
        "handler": ("handler", "App.once"),
        "prepare_gridfs": ("clients", "create_index at start-up"),
        "propagate": ("blocks", "contextvars.copy_context().run"),
        "record": ("blocks", "the client alone, or App.once"),
        "wrap": ("clients", "saferetry.MongoClient"),
    },
    "saferetry.errors": {
        "DeadLetterError": ("errors", "SafeRetryError"),
        "PartitionLostError": ("errors", "SafeRetryError"),
        "TakenOverError": ("errors", "PyMongoError"),
        "UnprotectedWriteError": ("errors", "TransactionUsageError"),
        "UnsettledWriteError": ("errors", "PyMongoError"),
    },
    "saferetry.kafka": {
        "apartitions_lost": ("kafka.partitions", "App.run"),
        "arun": ("kafka.run", "App.run"),
        "dead_letter": ("kafka.dead_letters", "App.topic(dead_letters=...)"),
        "dead_letter_collection": ("kafka.dead_letters", "App.topic(on_failure=...)"),
        "faststream_middleware": ("kafka.faststream", "App.once"),
        "kafka_key": ("kafka.messages", "App.once without a key"),
        "partitions_lost": ("kafka.partitions", "App.run"),
        "run": ("kafka.run", "App.run"),
        "run_source": ("kafka.run", "App.once in your own loop"),
    },
    "saferetry.testing": {
        "Clock": ("budget", "MockClient"),
        "Decided": ("decisions", "saferetry.events.Event"),
        "Faults": ("testing.faults", "lose_reply"),
        "Recorder": ("decisions", "saferetry.events.listen"),
        "fake_record": ("blocks", "MockClient"),
        "faults": ("testing.client", "lose_reply"),
        "fixed_time": ("budget", "MockClient"),
        "mock_client": ("testing.client", "MockClient"),
        "recorded": ("decisions", "saferetry.events.listen"),
    },
}

# The settings that only 0.1 had, each with its replacement.
SETTINGS = {
    "backoff_base_ms": "handler_retry_ms",
    "backoff_cap_ms": "handler_retry_ms",
    "budget_ms": "App.once(timeout=...)",
    "cancel": "socket_timeout_ms",
    "cursor_max_time_ms": "Cursor.max_time_ms",
    "epoch": "App.once(key=...)",
    "group": "App(name)",
    "longest_execution_ms": "App.once(timeout=...)",
    "marker_collection": "App(database=...)",
    "marker_database": "App(database=...)",
    "marker_ttl_s": "keep_days",
    "max_attempts": "retry_ms",
    "max_executions": "handler_retry_ms",
    "max_time_ms": "socket_timeout_ms",
    "seed": "random.seed",
    "strict": "App.once",
    "tag": "the comment that App.once sets",
}
# Those of them that even the deprecated API ignores.
SETTINGS_WITHOUT_EFFECT = (
    "cursor_max_time_ms",
    "longest_execution_ms",
    "max_time_ms",
    "seed",
    "tag",
)

_warned: set[str] = set()


def load(module: str) -> Any:
    """Import a module of `_compat`."""
    return importlib.import_module(f"saferetry._compat.{module}")


def keeps_markers(function: object) -> bool:
    """Return whether a function is a `handler` that records its work in a transaction."""
    # Loading the module would patch PyMongo, and without it there is no such function.
    is_loaded = "saferetry._compat.handler" in sys.modules
    return is_loaded and bool(load("handler").is_transactional(function))


def attribute(module: str, name: str) -> Any:
    """Return a deprecated name, for the `__getattr__` of a public module."""
    if name not in NAMES[module]:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    source, replacement = NAMES[module][name]
    warn(f"{module}.{name}", replacement)
    return getattr(load(source), name)


def explain_variable(setting: str) -> str:
    """Return what to say after the name of the environment variable for a setting of 0.1."""
    if setting == "max_time_ms":
        return (
            "has no effect, because maxTimeMS is derived from the socket timeout. Add "
            "socketTimeoutMS to the URI, or set SAFERETRY_SOCKET_TIMEOUT_MS"
        )
    if setting in SETTINGS_WITHOUT_EFFECT:
        return "has no effect: only release 0.1 had that setting"
    return "applies only to the deprecated API of release 0.1"


def warn(
    subject: str, replacement: str, *, has_effect: bool = True, page: str = "docs/upgrading.md"
) -> None:
    """Warn once in this process, at the application's line."""
    if subject in _warned:
        return
    _warned.add(subject)
    level = 1
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] == "saferetry":
        frame = frame.f_back
        level += 1
    state = "is deprecated" if has_effect else "is deprecated and has no effect"
    message = f"{subject} {state}: use {replacement}. Read saferetry's {page} first"
    # Python hides most deprecation warnings, but an operator should learn of a dead option.
    warnings.warn(message, DeprecationWarning if has_effect else FutureWarning, stacklevel=level)
