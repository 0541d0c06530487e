"""One call of a decorated function, which may take several attempts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from inspect import BoundArguments
from typing import Any

from saferetry._idempotency.arguments import ArgumentSnapshot, copy_if_possible
from saferetry._idempotency.handler import Handler
from saferetry._idempotency.model import Failure
from saferetry._identity.call import CallIdentity


class Invocation:
    """The `UnitOfWork` of a decorated call.

    Args:
        identity: the name of the work.
        handler: the handler's options.
        function: the undecorated function, bound to its object if it is a method.
        bound: the arguments.
    """

    def __init__(
        self,
        identity: CallIdentity,
        handler: Handler,
        function: Callable[..., Any],
        bound: BoundArguments,
    ) -> None:
        self.identity = identity
        self.handler = handler
        self._function = function
        self._bound = bound
        self._snapshot: ArgumentSnapshot | None = None

    def call(self) -> Any:
        """Call the function with the arguments as they were before the first attempt."""
        if self._snapshot is None:
            self._snapshot = ArgumentSnapshot(self._bound.arguments)
        else:
            self.restore_arguments()
        return self._function(*self._bound.args, **self._bound.kwargs)

    def restore_arguments(self) -> None:
        """Undo an attempt's changes to the arguments, also for a caller that will retry."""
        if self._snapshot is not None:
            self._bound.arguments.update(self._snapshot.restore())

    def fallback(self, exc: Exception, attempts: int) -> Fallback | None:
        """Return the call of `on_failure` for this error, or None if the handler has none."""
        if self.handler.on_failure is None:
            return None
        self.restore_arguments()
        return Fallback(
            identity=self.identity,
            on_failure=self.handler.on_failure,
            handler_name=self.handler.name,
            arguments=self._bound.arguments,
            exception=exc,
            attempts=attempts,
        )


@dataclass(frozen=True, slots=True)
class Fallback:
    """The `UnitOfWork` that runs `on_failure` under the identity of the failed call."""

    identity: CallIdentity
    on_failure: Callable[[Failure], Any]
    handler_name: str
    arguments: Mapping[str, Any]
    exception: Exception
    attempts: int

    def call(self) -> Any:
        """Call `on_failure` with fresh copies of the arguments."""
        arguments = {name: copy_if_possible(value) for name, value in self.arguments.items()}
        return self.on_failure(
            Failure(self.handler_name, self.identity.key, arguments, self.exception, self.attempts)
        )
