"""The settings of release 0.1. Unlike the current ones, only `from_env` reads them from outside."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from functools import cache, lru_cache
from typing import Any

from saferetry import _deprecated
from saferetry._compat.budget import delay
from saferetry._compat.errors import require
from saferetry._driver.types import AnyClient
from saferetry._retry.client_state import state_of
from saferetry.settings import FORMERLY_OPTIONAL, Settings, Variables, parse, read_variables

_DAY_MS = 86_400_000

_log = logging.getLogger("saferetry")


def _number(default: int | None, maximum: int = _DAY_MS, minimum: int = 1) -> Any:
    return field(default=default, metadata={"type": int, "range": range(minimum, maximum + 1)})


@dataclass(frozen=True, kw_only=True)
class LegacySettings(Settings):
    """What `Settings(...)` returns if it is given an argument of 0.1."""

    max_attempts: int = _number(4, 100)
    max_executions: int = _number(4, 100)
    backoff_base_ms: int = _number(100, 60_000)
    backoff_cap_ms: int = _number(10_000)
    budget_ms: int = _number(60_000)
    max_time_ms: int | None = _number(None)
    cursor_max_time_ms: int | None = _number(None)
    longest_execution_ms: int | None = _number(None)
    group: str = ""
    epoch: str = ""
    marker_collection: str = "saferetry_records"
    marker_database: str | None = field(default=None, metadata={"type": str})
    marker_ttl_s: int = _number(604_800, 315_360_000)
    tag: bool = True
    cancel: bool = True
    strict: bool = False
    seed: int | None = _number(None, 2**63 - 1, minimum=0)

    def __post_init__(self) -> None:
        for name in FORMERLY_OPTIONAL:
            if getattr(self, name) is None:
                object.__setattr__(self, name, 0)
        super().__post_init__()
        changed = [name for name in _FIELDS if getattr(self, name) != _FIELDS[name].default]
        problems = [problem for name in changed if (problem := self._problem_with(name))]
        require(not problems, "; ".join(problems))
        for name in changed:
            replacement = _deprecated.SETTINGS[name]
            has_effect = name not in _deprecated.SETTINGS_WITHOUT_EFFECT
            _deprecated.warn(f"the setting {name}", replacement, has_effect=has_effect)
        if self.strict:
            _deprecated.load("interception").install()

    def _problem_with(self, name: str) -> str | None:
        value = getattr(self, name)
        subject = f"{name} (SAFERETRY_{name.upper()})"
        if not isinstance(value, _type_of(name)) or value == "":
            return f"{subject} must be of type {_type_of(name).__name__}, not {value!r}"
        valid = _FIELDS[name].metadata.get("range")
        if valid is not None and value not in valid:
            return f"{subject} must be from {valid[0]} to {valid[-1]}, not {value!r}"
        return None

    def delay(self, attempt: int) -> float:
        """Return the seconds to wait after an attempt, counted from 1."""
        return delay(attempt, self.backoff_base_ms / 1000, self.backoff_cap_ms / 1000)

    def object_to(self, problem: str) -> None:
        """Refuse something under `strict`, and otherwise log it once."""
        require(not self.strict or self.disabled, f"{problem} (refused by strict)")
        log_once(problem)


_FIELDS = {each.name: each for each in fields(LegacySettings) if each.name in _deprecated.SETTINGS}


def _type_of(name: str) -> type:
    kind: type = _FIELDS[name].metadata.get("type", type(_FIELDS[name].default))
    return kind


@cache
def log_once(message: str) -> None:
    """Log a warning, unless it has been logged before."""
    _log.warning("%s", message)


def from_env(**arguments: Any) -> LegacySettings:
    """Return settings from the arguments, else from the environment, else the defaults."""
    return _build(arguments, read_variables())


def settings_of(client: AnyClient | None) -> LegacySettings:
    """Return a client's settings as 0.1 would have read them, or else the environment's."""
    if client is None:
        return _extend(None, read_variables())
    state = state_of(client)
    if isinstance(state.settings, LegacySettings):
        return state.settings
    return _extend(state.settings, state.variables)


@lru_cache
def _extend(settings: Settings | None, variables: Variables) -> LegacySettings:
    return _build({} if settings is None else asdict(settings), variables)


def _build(arguments: Mapping[str, Any], variables: Variables) -> LegacySettings:
    values: dict[str, Any] = {}
    texts = dict(variables)
    for name in _FIELDS:
        if text := texts.get(f"SAFERETRY_{name.upper()}"):
            # Text is not stripped, because it is part of what identifies completed work.
            values[name] = text if _type_of(name) is str else parse(text.strip(), _type_of(name))
    return LegacySettings(**{**values, **arguments})
