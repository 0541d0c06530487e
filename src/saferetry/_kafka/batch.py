"""Messages of a partition that share a transaction, the move of its progress being the last statement."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from dataclasses import dataclass
from functools import partial
from typing import Any

from saferetry import _driver, _joining
from saferetry._steps import Steps
from saferetry.errors import ConfigurationError
from saferetry.records.entries import Record
from saferetry.records.troubles import End

_OPEN = 0.1  # seconds after which no further message joins: the transaction holds locks


@dataclass(slots=True)
class Topic:
    """What `@app.topic` was given, and the row of its failures while it is consumed."""

    name: str
    handler: Any  # its name, function, retry_on and on_failure
    together: int
    batch: bool
    dead_letters: str | None
    stop_after: int | None
    transaction: bool
    row: Any = None


class Group:
    """One record made of the calls for several messages (see `records.once`).

    Its result is the offset behind them, or None if they wrote nothing.

    Args:
        record: its name.
        client: the app's.
        function: what is called.
        calls: the argument of each call, and the last message that is done by it.

    Attributes:
        at: the number of the call at work, from 0.
        end: the offset behind the messages that are done.
        attempts: how often it has begun.
    """

    def __init__(
        self,
        record: Record,
        client: Any,
        function: Callable[[Any], Any],
        calls: list[tuple[Any, Any]],
    ) -> None:
        self.record, self.calls, self._client, self._function = record, calls, client, function
        self.at = self.end = self.attempts = 0

    def call(self) -> Any:
        """Make the calls."""
        return _driver.half_of(self._client).play(self._steps())

    def _steps(self) -> Steps[int | None]:
        self.attempts, began = self.attempts + 1, time.monotonic()
        for self.at, (argument, last) in enumerate(self.calls):  # noqa: B020 - also read when a call has failed
            result = yield partial(self._function, argument)
            if isinstance(
                result, Coroutine | Generator | AsyncGenerator
            ):  # a decorator in between may hide that from ours
                raise ConfigurationError(
                    f"{self.record.handler} returned a {type(result).__name__}: nothing was done yet"
                )
            self.end = last.offset() + 1
            if time.monotonic() - began > _OPEN:
                break
        transaction = _joining.around.get()
        return self.end if transaction and transaction.wrote(self.record.digest) else None

    def call_without_transaction(self) -> Steps[tuple[End, Any]]:
        """Make the calls, and return what `Executions.execute` would."""
        try:
            return End.COMMIT, (yield self.call)
        except Exception as exc:  # noqa: BLE001 - the partition decides
            return End.RAISED, exc
