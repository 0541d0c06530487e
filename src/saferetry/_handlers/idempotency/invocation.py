"""One call of a decorated function, which may take several attempts."""

import secrets
import sys
from collections.abc import Callable, Collection, Container, Mapping
from dataclasses import dataclass
from functools import partial
from inspect import BoundArguments
from typing import Any

from saferetry._base.blame import UnusableValueError
from saferetry._base.steps import Steps, run, run_async
from saferetry._client.driver.types import Document
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.executor import Call
from saferetry._engine.attempt.model import Failed, Failure
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.store import load_result
from saferetry._handlers.identity.call import CallIdentity
from saferetry._handlers.identity.fingerprint import incomparable
from saferetry._handlers.identity.messages import holds_messages
from saferetry._handlers.identity.polled_batch import count_messages, positions_in
from saferetry._handlers.identity.receivers import Records, forget_run, note_run, note_skip
from saferetry._handlers.reset.arguments import ArgumentSnapshot
from saferetry._handlers.reset.input_search import requests_of
from saferetry._handlers.reset.inputs import Inputs
from saferetry._values.serialization import LEAF_TYPES
from saferetry.errors import ConfigurationError, SafeRetryError, TransactionUsageError


class Invocation(Call):
    """The `UnitOfWork` of a decorated call.

    Args:
        identity: the name of the work.
        handler: the handler's options.
        function: the undecorated function, bound to its object if it is a method.
        bound: the arguments.
        instance: a method's object, or None.

    Attributes:
        records: where its record belongs, which `run_once` fills in.
    """

    records: Records

    def __init__(
        self,
        identity: CallIdentity,
        handler: Handler,
        function: Callable[..., Any],
        bound: BoundArguments,
        instance: object,
    ) -> None:
        self.identity = identity
        self.label = identity.label
        self.handler = handler
        self.retry_on = handler.retry_on
        self._function = function
        self._bound = bound
        self._instance = instance
        self._receiver = instance
        if instance is None:
            self._receiver = bound.arguments.get("self", handler.function)
        self._snapshot: ArgumentSnapshot | None = None
        self._inputs: Inputs | None = None  # most calls have none

    @property
    def message_count(self) -> int:
        """How many Kafka messages the call has."""
        return sum(map(count_messages, self._bound.arguments.values()))

    def callers_positions(self) -> list[str]:
        """Return the positions of the Kafka messages that the caller has passed."""
        return [each for value in self._bound.arguments.values() for each in positions_in(value)]

    def call(self) -> Any:
        """Call the function with the arguments as they were before the first attempt."""
        self._begin_attempt()
        if self._inputs is not None and self._inputs.awaiting_seek:
            steps = self._call_and_check(self._inputs)
            return run_async(steps) if self.handler.is_async else run(steps)
        return self._function(*self._bound.args, **self._bound.kwargs)

    def guard(self, attempts: Steps[Any]) -> Steps[Any]:
        """Run all attempts, and then release the call's input and its ODM documents.

        Raises:
            SafeRetryError: a document could not be rolled back.
        """
        try:
            result = yield from attempts
        except Exception as exc:
            if not isinstance(exc, SafeRetryError):
                self._check_documents()
            raise
        finally:
            self.identity.after_call = None  # a copy of the context must not keep the object alive
            if self._inputs is not None:
                self._inputs.release()
            if self._snapshot is not None:
                self._snapshot.odm.release()
        self._check_documents()
        return result

    def result_of(self, record: Document) -> Any:
        """Return a stored result, and undo the latest attempt's changes unless it stored it."""
        if record.get("attempt", "") != self.identity.attempt_id:
            self.restore_arguments()
        self._note_skip([self.identity.key])
        return load_result(self.identity, record)

    def on_lost_attempt(self) -> None:
        """Note that the latest attempt has neither committed nor failed, as after a lost race."""
        forget_run((self.identity.app, self.identity.handler), self._receiver, self._last_key())

    def restore_arguments(self) -> None:
        """Undo an attempt's changes to the arguments, also for a caller that will retry."""
        if self._inputs is not None:
            self._inputs.rewind()  # first, so that a file's holder does not look changed
        if self._snapshot is not None:
            self._bound.arguments.update(self._snapshot.restore())

    def excusing_interruption(self, budget: RetryBudget) -> type[BaseException] | None:
        """Return what has interrupted a long wait for MongoDB, unless the call has a message.

        A message whose query is always slow must fail, or it would hold up its partition for ever.
        """
        return None if self.identity.is_message else budget.history.stall_ended_by

    def fallback(self, exc: Exception, attempts: int) -> Fallback | None:
        """Return the call of `on_failure` for this error, or None if the handler has none."""
        if self.handler.on_failure is None:
            return None
        self.restore_arguments()
        self._check_documents()
        if self._inputs is not None:
            self._inputs.rule_out_rerun()
        return Fallback(
            label=self.label,
            key=self.identity.key,
            on_failure=self.handler.on_failure,
            handler_name=self.handler.name,
            fresh_arguments=self._arguments_for_fallback,
            exception=exc,
            attempts=attempts,
        )

    def _call_and_check(self, inputs: Inputs) -> Steps[Any]:
        """Call the function, and refuse to record an outcome that may be due to missed input."""
        callers_error = sys.exception()
        try:
            result = yield partial(self._function, *self._bound.args, **self._bound.kwargs)
        except Exception as exc:
            verdict = decide(Failed(exc), self.retry_on, callers_error=callers_error)
            if verdict is Verdict.FAIL and self.handler.on_failure is not None:
                inputs.check_seeks()
            raise
        inputs.check_seeks()
        return result

    def _arguments_for_fallback(self) -> dict[str, Any]:
        try:
            snapshot = self._begin_attempt(is_fallback=True)
        except UnusableValueError:  # they cannot be copied, and so the handler has never had them
            return dict(self._bound.arguments)
        return {name: snapshot.copy(value) for name, value in self._bound.arguments.items()}

    def _begin_attempt(self, *, is_fallback: bool = False) -> ArgumentSnapshot:
        self.has_begun = True
        needs_iterators = not is_fallback
        if self._inputs is not None:
            self._inputs.prepare_rerun()
        if self._snapshot is not None:
            if not is_fallback:
                self._snapshot.restore_requests()
            self.restore_arguments()
            self._check_documents()
            if not is_fallback and self._has_kept_changes(self._snapshot):
                raise TransactionUsageError(
                    f"{self.handler.origin} must run again, but an earlier attempt has changed an "
                    "argument that cannot be copied, and so cannot be reset. Nothing was "
                    "committed. Pass plain data or an ID"
                )
        arguments: Mapping[str, Any] = self._bound.arguments
        if self.identity.is_message:
            arguments = self.handler.message_parameters.without_services(arguments)
        # Before the first copy, which could read an input.
        requests = requests_of(self._instance)
        self._watch_inputs(self._uncompared(arguments), requests, needs_iterators=needs_iterators)
        handler = (self.identity.app, self.identity.handler)
        note_run(handler, self._receiver, self._last_key(), self.records)
        if self._snapshot is None:
            models = self._models_to_reset()
            not_to_copy = {} if self._inputs is None else self._inputs.not_to_copy
            self._snapshot = ArgumentSnapshot(arguments, self._instance, models, not_to_copy)
            self.identity.after_call = partial(
                _identify_if_changed, self._snapshot, self._identify_later()
            )
        # A message's payload, or another member of its envelope, may be a stream or an iterator.
        holders = [*self._snapshot.uncopied, *self._snapshot.envelopes]
        self._watch_inputs(holders, (), needs_iterators=needs_iterators)
        if self._snapshot.restores_in_place:
            self._snapshot.odm.acquire()
            self.identity.attempt_id = secrets.token_hex(8)
        return self._snapshot

    def _last_key(self) -> str:
        return self.identity.key

    def _note_skip(self, keys: Container[str]) -> None:
        identity = self.identity
        handler = (identity.app, identity.handler)
        note_skip(handler, self._receiver, keys, self.records, is_message=identity.is_message)

    def _models_to_reset(self) -> list[object]:
        """Return the models that are known to be data, and so can be reset in place."""
        fingerprint = self.identity.fingerprint
        if fingerprint is None:
            return []
        return fingerprint.details.models + self.handler.models_around_paths(self._bound.arguments)

    def _uncompared(self, arguments: Mapping[str, Any]) -> list[object]:
        """Return the arguments that may hold input. One that has a fingerprint is plain data."""
        has_fingerprint = self.identity.fingerprint is not None
        return [
            value
            for name, value in arguments.items()
            if type(value) not in LEAF_TYPES
            and not ((has_fingerprint and self.handler.compares(name)) or holds_messages(value))
        ]

    def _watch_inputs(
        self, arguments: Collection[object], requests: Collection[object], *, needs_iterators: bool
    ) -> None:
        if arguments or requests:
            self._inputs = self._inputs or Inputs(self.handler.origin)
            self._inputs.watch(arguments, requests, needs_iterators=needs_iterators)

    def _identify_later(self) -> Callable[[], CallIdentity]:
        """Return a function that identifies a call with the caller's objects as they are then."""
        identity, arguments = self.identity, dict(self._bound.arguments)
        return partial(self.handler.identify, identity.app, identity.key, self._instance, arguments)

    def _has_kept_changes(self, snapshot: ArgumentSnapshot) -> bool:
        """Return whether the compared arguments differ from the caller's, even after their reset.

        Any other argument may be a service, which is expected to change.
        """
        before = self.identity.fingerprint
        # The fingerprint of a test's stub for a message is not that of the arguments.
        if before is None or not (self.identity.is_message or self.handler.has_own_key):
            return False
        arguments = self._bound.arguments
        is_data = self.handler.compares_any_of
        services = {id(arguments[name]) for name in arguments if not is_data(name)}
        if services.issuperset(map(id, snapshot.uncopied)):
            return False
        try:
            now = self._identify_later()().fingerprint
        except ConfigurationError:
            now = incomparable()
        return now is not None and now.digest != before.digest

    def _check_documents(self) -> None:
        if self._snapshot is not None and self._snapshot.odm.is_stale:
            raise SafeRetryError(
                f"{self.handler.origin} was rolled back, but a modified model could not be, "
                "because a concurrent call uses the same object. Reload it before repeating the "
                "call, or load it inside the handler"
            )


def _identify_if_changed(
    snapshot: ArgumentSnapshot, identify: Callable[[], CallIdentity]
) -> CallIdentity | None:
    try:
        return identify() if snapshot.has_changed() else None
    except Exception:  # noqa: BLE001 - the handler may have left anything, and has succeeded
        return None


@dataclass(frozen=True, slots=True)
class Fallback:
    """The `UnitOfWork` that runs `on_failure` under the identity of the failed call."""

    label: CallLabel
    key: str
    on_failure: Callable[[Failure], Any]
    handler_name: str
    fresh_arguments: Callable[[], Mapping[str, Any]]
    exception: Exception
    attempts: int

    def call(self) -> Any:
        """Call `on_failure` with fresh copies of the arguments."""
        arguments = self.fresh_arguments()
        return self.on_failure(
            Failure(self.handler_name, self.key, arguments, self.exception, self.attempts)
        )
