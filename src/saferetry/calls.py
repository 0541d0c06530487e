"""One call of a decorated function, which may take more than one execution: each begins with what the first one was given."""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from inspect import BoundArguments
from typing import Any

from bson import SON

from saferetry._joining import place_of
from saferetry.handlers import Handler, message_of
from saferetry.records.entries import AS_THEY_ARE, Record
from saferetry.records.once import Failure

# The caller sees what becomes of these, such as an `_id`. Subclasses may have rules of their own.
_IN_PLACE = (dict, OrderedDict, defaultdict, SON, list, deque)


class Call:
    """One call of a handler: see `records.once`."""

    def __init__(
        self, record: Record, handler: Handler, function: Callable[..., Any], bound: BoundArguments
    ) -> None:
        self.record, self.handler, self.retry_on = record, handler, handler.retry_on
        self._function, self._bound = function, bound
        self._given: dict[str, Any] | None = None
        self._parts: dict[
            int, tuple[Any, dict[Any, Any]]
        ] = {}  # of each dict and list in the arguments, by its `id`

    def call(self) -> Any:
        """Call the handler; from the second time on with what it was given at first."""
        if self._given is None:
            self._given = {name: self._keep(value) for name, value in self._bound.arguments.items()}
        else:
            self.restore()
        return self._function(*self._bound.args, **self._bound.kwargs)

    def restore(self) -> None:
        """Undo what an execution has made of the arguments, the caller's own ones too: after an error it may call again."""
        for container, parts in self._parts.values():
            fresh = {name: _fresh(part) for name, part in parts.items()}
            if isinstance(container, list):
                container[:] = fresh.values()
            elif isinstance(container, dict):
                if [*container] != [*parts]:  # else others may be reading it
                    container.clear()
                container.update(fresh)
            else:
                container.clear()
                container.extend(fresh.values())
        self._bound.arguments.update(
            {name: _fresh(value) for name, value in (self._given or {}).items()}
        )

    def failure_handler(self, exc: Exception, attempts: int) -> Callable[[], Any] | None:
        """Return the call of `on_failure`, or None."""
        handle = self.handler.on_failure
        if handle is None:
            return None
        self.restore()
        arguments = self._bound.arguments
        return lambda: handle(
            Failure(
                self.handler.name,
                self.record.key,
                {name: copied(arguments[name]) for name in arguments},
                exc,
                attempts,
            )
        )

    def _keep(self, value: Any) -> Any:
        """Return what to begin with again: a dict or list itself, whose parts are kept, and a copy of all else."""
        if type(value) in AS_THEY_ARE:
            return value
        if type(value) is tuple:
            return tuple(map(self._keep, value))
        if type(value) not in _IN_PLACE:
            return copied(value)
        if id(value) not in self._parts:
            self._parts[id(value)] = value, {}  # it may hold itself
            parts = value.items() if isinstance(value, dict) else enumerate(value)
            self._parts[id(value)][1].update({name: self._keep(part) for name, part in parts})
        return value


def _fresh(value: Any) -> Any:
    if type(value) is tuple:
        return tuple(map(_fresh, value))
    return value if type(value) in _IN_PLACE else copied(value)


def copied(value: Any) -> Any:
    """Return a deep copy, or the value itself where there can be none."""
    if type(value) in AS_THEY_ARE:
        return value
    if message_of(value) is not None or place_of(value) is not None:
        return value  # some messages hold their consumer
    try:
        return copy.deepcopy(value)
    except Exception:  # noqa: BLE001 - what cannot be copied, such as a service, is passed as it is
        return value
