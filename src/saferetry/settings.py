"""The five settings: an argument of `Settings`, else an environment variable `SAFERETRY_<NAME>`, else the default."""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass, field, fields
from typing import Any

import environs

from saferetry.errors import ConfigurationError

_log = logging.getLogger("saferetry")


def _setting(name: str, default: int, *, least: int = 0, most: int = 2**31 - 1) -> Any:
    """Return a field that is read from the environment where no argument is given."""

    def read() -> Any:
        env = environs.Env(prefix="SAFERETRY_")
        try:
            return env.bool(name, default) if isinstance(default, bool) else env.int(name, default)
        except environs.EnvError:
            return env.str(name)  # what was written there, for the message

    return field(
        default_factory=read, metadata={"default": default, "range": range(least, most + 1)}
    )


@dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """How long saferetry tries, for one client and the apps that use it.

    What is not given is read from the environment: `Settings(retry_ms=5_000)` takes the rest from `SAFERETRY_RECORD_MS`
    and so on. Times are whole milliseconds.

    Attributes:
        retry_ms: how long one command may take in all, at most `serverSelectionTimeoutMS` and at least three socket
            timeouts. 0 leaves it at PyMongo's own attempts.
        record_ms: how long a record may go on without progress before its error leaves.
        socket_timeout_ms: `socketTimeoutMS` for clients that have none; 0 sets none.
        keep_days: how long a done record is remembered. Longer than the topic's retention, and than any queue's retries.
        disabled: the client retries, limits and refuses nothing. Records work as ever, or done ones would be done again.

    Raises:
        ConfigurationError: one or more values are unusable; the message names them all.

    Example:
        client = MongoClient(uri, saferetry=Settings(retry_ms=5_000))
    """

    retry_ms: int = _setting("RETRY_MS", 20_000)
    record_ms: int = _setting("RECORD_MS", 30_000, least=1)
    socket_timeout_ms: int = _setting("SOCKET_TIMEOUT_MS", 0)
    keep_days: int = _setting("KEEP_DAYS", 14, least=1, most=36_500)
    disabled: bool = _setting("DISABLED", default=False)

    def __post_init__(self) -> None:
        """Refuse what cannot be used, all in one error; but the switch works whatever else is wrong."""
        known = [f"SAFERETRY_{each.name.upper()}" for each in fields(self)]
        if unknown := [
            name for name in os.environ if name.startswith("SAFERETRY_") and name not in known
        ]:
            _log.warning(
                "%s is no setting, so nothing reads it. There are %s", unknown[0], ", ".join(known)
            )
        wrong = []
        for each in fields(self):
            value, default, usable = (
                getattr(self, each.name),
                each.metadata["default"],
                each.metadata["range"],
            )
            if type(value) is not type(default) or value not in usable:
                needed = (
                    "true or false"
                    if isinstance(default, bool)
                    else f"a whole number from {usable[0]} to {usable[-1]}"
                )
                wrong.append(
                    f"{each.name} (SAFERETRY_{each.name.upper()}) must be {needed}, not {value!r}"
                )
                object.__setattr__(self, each.name, default)
        if wrong and not self.disabled:
            raise ConfigurationError("; ".join(wrong))
