"""A call with a polled batch: the function runs for the messages that have not taken effect.

The batch is one unit of work, which the executor treats like any other call. If some of its
messages turn out to be complete, or it fails and has an `on_failure`, smaller parts replace it.
"""

import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from inspect import BoundArguments
from typing import Any

from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.binding import bound_session
from saferetry._client.driver.types import AnyClient, Document
from saferetry._client.poll_budget.call_deadline import deadline_for
from saferetry._engine.attempt.verdict import is_listed
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.invocation import Fallback, Invocation
from saferetry._handlers.idempotency.once import run_once
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._handlers.identity.batch import BatchIdentity
from saferetry._handlers.identity.polled_batch import PolledBatch
from saferetry._handlers.identity.shared_positions import warn_of_dropped_items
from saferetry._values.models import is_model

# The batches whose functions are running. They record the messages of a recursive call.
_enclosing_batches: ContextVar[tuple[BatchIdentity, ...]] = ContextVar(
    "saferetry_batches", default=()
)


class _DivideBatch(BaseException):
    """Ends a failed call so that its halves can be tried. It never passes through user code."""


class BatchInvocation(Invocation):
    """The `UnitOfWork` for a batch, or for a part of one.

    Args:
        app: the app's name.
        handler: the handler's options.
        function: the undecorated function, bound to its object if it is a method.
        bound: the arguments.
        instance: a method's object, or None.
        batch: the messages in those arguments.
        client: the app's client.

    Attributes:
        successors: the parts that are still to be done after this one has ended, in order.
    """

    identity: BatchIdentity

    def __init__(
        self,
        app: str,
        handler: Handler,
        function: Callable[..., Any],
        bound: BoundArguments,
        instance: object,
        *,
        batch: PolledBatch,
        client: AnyClient,
    ) -> None:
        enclosing = () if bound_session(client) is None else _enclosing_batches.get()
        identity, indexes = handler.identify_batch(app, instance, batch, enclosing)
        if len(indexes) < len(batch.items):
            warn_of_dropped_items(app, identity.handler, batch)
        own = BoundArguments(bound.signature, batch.select(indexes))
        super().__init__(identity, handler, function, own, instance)
        self.successors: list[BatchInvocation] = []
        self._client = client
        self._has_failed = False
        self._positions = [getattr(batch.messages[index], "position", None) for index in indexes]
        self._positions_of_all_parts = self._positions
        self._results: dict[str, Any] = {}  # by attempt, because any of them may have committed

    @property
    def message_count(self) -> int:
        """How many messages the call has."""
        return len(self._positions)

    def callers_positions(self) -> list[str]:
        """Return the positions of the whole batch, because an error in one part ends all."""
        return list(filter(None, self._positions_of_all_parts))

    def run(self, store: RecordStore) -> Steps[Any]:
        """Run all parts, and return the function's result unless `on_failure` was needed."""
        if not self._positions:
            return None
        parts = [self]
        result = None
        has_failed = False
        with self._deadline_of_all_parts():
            while parts:
                part = parts.pop()
                with suppress(_DivideBatch):
                    result = yield from part.guard(run_once(part, store))
                has_failed |= part._has_failed
                parts.extend(reversed(part.successors))
        return None if has_failed else result

    def call(self) -> Any:
        """Call the function with the messages as they were before the first attempt."""
        self._begin_attempt()
        self.identity.attempt_id = secrets.token_hex(8)
        return backend_of(self._client).run(self._call_and_keep_result())

    def result_of(self, record: Document) -> Any:
        """Take note of completed messages, and return the result if this call completed them.

        Args:
            record: the records that were found, by position.
        """
        attempts = {each.get("attempt") for each in record.values()}
        if self.identity.attempt_id in attempts:
            return self._results.get(self.identity.attempt_id)
        self.restore_arguments()
        if committed := attempts & self._results.keys():
            return self._results[committed.pop()]
        self._note_skip(record)
        remaining = [index for index, each in enumerate(self._positions) if each not in record]
        self.successors = [self._part(remaining)] if remaining else []
        return None

    def fallback(self, exc: Exception, attempts: int) -> Fallback | None:
        """Return the call of `on_failure` for a single message. A larger batch is halved."""
        self._has_failed = True
        if self.handler.on_failure is None or self.message_count == 1:
            return super().fallback(exc, attempts)
        if name := self.identity.indivisible_argument():
            exc.add_note(
                "saferetry: on_failure was not called. The batch cannot be divided, because "
                f"{name!r} may hold data of its messages: obtain it inside the function."
            )
            return None
        self.restore_arguments()
        self._check_documents()
        if is_listed(exc, self.retry_on):  # its time is up, and must not begin anew for each part
            self.retry_on = ()
        indexes = range(self.message_count)
        middle = self.message_count // 2
        self.successors = [self._part(indexes[:middle]), self._part(indexes[middle:])]
        raise _DivideBatch

    def _deadline_of_all_parts(self) -> AbstractContextManager[None]:
        if bound_session(self._client) is not None:
            return nullcontext()  # the enclosing call's applies
        return deadline_for(self._client, units=self.message_count, timeout=self.handler.timeout)

    def _last_key(self) -> str:
        return next(filter(None, reversed(self._positions)), "")

    def _models_to_reset(self) -> list[object]:
        """Add those that a framework has decoded, which are payloads like a deserializer's."""
        name = self.identity.batch.body
        body = self._bound.arguments[name] if name and self.handler.compares(name) else ()
        return [*super()._models_to_reset(), *filter(is_model, body)]

    def _uncompared(self, _arguments: Mapping[str, Any]) -> list[object]:
        """A poll is too large to search. What cannot be copied in it is searched all the same."""
        return []

    def _identify_later(self) -> Callable[[], BatchIdentity]:
        handler, instance = self.handler, self._instance
        app, batch = self.identity.app, self.identity.batch
        return lambda: handler.identify_batch(app, instance, batch.reread(), ())[0]

    def _arguments_for_fallback(self) -> dict[str, Any]:
        arguments = super()._arguments_for_fallback()
        self.identity.attempt_id = secrets.token_hex(8)
        return arguments

    def _call_and_keep_result(self) -> Steps[Any]:
        attempt_id = self.identity.attempt_id
        with _enclosing_batches.set((*_enclosing_batches.get(), self.identity)):
            result = yield lambda: self._function(*self._bound.args, **self._bound.kwargs)
        self._results[attempt_id] = result
        return result

    def _part(self, indexes: Sequence[int]) -> BatchInvocation:
        """Return the call for some of the messages, from the arguments as they were restored."""
        batch = self.identity.batch
        part = BatchInvocation(
            self.identity.app,
            self.handler,
            self._function,
            self._bound,
            self._instance,
            batch=batch.of(batch.of(self._bound.arguments).select(indexes)),
            client=self._client,
        )
        part.retry_on = self.retry_on
        part.has_begun = self.has_begun
        part._inputs = self._inputs  # what this call has used up is gone for its parts too
        part._positions_of_all_parts = self._positions_of_all_parts
        return part
