"""Consecutive messages of one partition that are processed in a single transaction.

If the handler raises for one of them, that message is undone alone and the batch ends before it, so
that the earlier ones commit without running again. The message is only a suspect then. It may have
failed because it shared the transaction, for example by asking a service about the row of its
predecessor, which nobody else could see yet. It is blamed only if it also fails by itself.
"""

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial

from confluent_kafka import Message

from saferetry._base import clock
from saferetry._base.blame import call_handler
from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.binding import current_transaction
from saferetry._client.driver.types import AnyClient
from saferetry._client.retry.guard.repeatable import repeatable
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.model import Committed, Failed, Failure, Outcome
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.scopes import started_here
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.identity.messages import MessageSnapshot
from saferetry._worker.consumer.decoding import outcome_of
from saferetry._worker.consumer.keys import Claim
from saferetry._worker.kafka.messages import headers_of, offset_of
from saferetry._worker.runtime import tracing
from saferetry.errors import ConfigurationError

# Seconds after which a batch takes no further message, because its transaction holds locks.
_MAX_DURATION = 0.1

_NOT_TRACED = nullcontext()


class AttemptSpans:
    """One span for each delivered message, which stays open until the transaction has ended."""

    def __init__(self, app: str) -> None:
        self._app = app
        self._tracer = tracing.tracer
        self._open: list[tracing.ConsumerSpan] = []

    def start(self, messages: Sequence[Message]) -> AbstractContextManager[object]:
        """Start the spans of one call of a handler, and return the context to call it in.

        A call with several messages runs in a further span, which is linked to theirs.
        """
        if self._tracer is None:
            return _NOT_TRACED
        name = f"process {messages[0].topic()}"
        common = {
            "messaging.system": "kafka",
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.consumer.group.name": self._app,
            "messaging.destination.name": str(messages[0].topic()),
            "messaging.destination.partition.id": str(messages[0].partition()),
        }
        spans = [
            self._tracer.start_consumer_span(
                name, {**common, "messaging.kafka.offset": offset_of(message)}, headers_of(message)
            )
            for message in messages
        ]
        if len(spans) > 1:
            batch_span = self._tracer.start_consumer_span(
                name, {**common, "messaging.batch.message_count": len(spans)}, links=spans
            )
            spans.append(batch_span)
        self._open += spans
        return self._tracer.activate(spans[-1])

    def end_latest(self, error: BaseException) -> None:
        """End the span of a message that has failed, although its attempt goes on."""
        if self._tracer is not None:
            self._tracer.end(self._open.pop(), error)

    def end(self, error: BaseException | None) -> None:
        """End the open spans with the outcome of their attempt."""
        if self._tracer is not None:
            for span in self._open:
                self._tracer.end(span, error)
            self._open.clear()


@dataclass(slots=True)
class Delivery:
    """One call of a handler.

    Attributes:
        argument: What the handler is called with.
        messages: The consumed messages that the call covers.
        claims: Their idempotency keys, if the topic has `key=`.
        duplicates: The indexes of those whose keys are used, and which the handler does not get.
    """

    argument: object
    messages: Sequence[Message]
    claims: Sequence[Claim] = ()
    duplicates: Set[int] = frozenset()

    def without_duplicates[T](self, items: Sequence[T]) -> list[T]:
        """Return a new list of the items, one for each message, that belong to no duplicate."""
        if not self.duplicates:
            return list(items)
        return [item for index, item in enumerate(items) if index not in self.duplicates]


@dataclass(frozen=True, slots=True)
class Suspect:
    """A message for which the handler has raised in a shared transaction. It must run by itself."""

    message: Message
    error: Exception


class MessageBatch:
    """A unit of work that delivers one or more messages to a handler.

    The executor runs it in a transaction whose last statement advances the stored offset.

    Args:
        label: The name of the batch.
        client: The app's MongoDB client.
        function: The topic's handler, or its `on_failure` callback.
        deliveries: The calls to make, in offset order.
        handler: The handler's options, for a test's observer; None for a call of `on_failure`.
        undoes_alone: Whether a message can be undone without the earlier ones.
        shows_messages: Whether the function gets the consumed messages, and so could change them.

    Attributes:
        current_index: The index of the delivery in flight, or of the one that raised. Once an
            attempt has returned, it is that of the last delivery to commit.
        has_returned: Whether the current attempt has made its calls, so that an error belongs to
            none of them. The caller resets it before each attempt.
        next_offset: The offset that follows the last completed delivery.
        attempts: How many times the batch has been started.
        spans: The spans of the current attempt, which the caller must end.
        suspect: The latest message that has raised while it shared the batch with others.
    """

    def __init__(
        self,
        label: CallLabel,
        client: AnyClient,
        function: Callable[..., object],
        deliveries: Sequence[Delivery],
        handler: Handler | None = None,
        *,
        undoes_alone: bool = False,
        shows_messages: bool = True,
    ) -> None:
        self.label = label
        self.deliveries = deliveries
        self.handler = handler
        self.current_index = 0
        self.has_returned = False
        self.next_offset = 0
        self.attempts = 0
        self.spans = AttemptSpans(label.app)
        self.suspect: Suspect | None = None
        self._client = client
        self._function = function
        self._undoes_alone = undoes_alone
        self._shows_messages = shows_messages
        self._may_end_early = True
        self._snapshot: MessageSnapshot | None = None

    @property
    def has_one_message(self) -> bool:
        """Whether an error of the batch can be that message's fault."""
        return len(self.deliveries) == len(self.deliveries[0].messages) == 1

    @property
    def completed(self) -> Sequence[Delivery]:
        """The deliveries of an attempt that has returned, without one that it has undone."""
        return self.deliveries[: self.current_index + 1]

    @property
    def reached_count(self) -> int:
        """How many messages the latest attempt has reached, including those in flight."""
        return sum(len(delivery.messages) for delivery in self.completed)

    @property
    def skipped_count(self) -> int:
        """How many of their messages were duplicates."""
        return sum(len(delivery.duplicates) for delivery in self.completed)

    @property
    def applied_count(self) -> int:
        """How many of their messages the handler has got."""
        return sum(len(delivery.messages) for delivery in self.completed) - self.skipped_count

    @property
    def call_count(self) -> int:
        """How often they have called the handler."""
        return sum(len(each.messages) > len(each.duplicates) for each in self.completed)

    def decode(self, decode: Callable[[Message], object], *, as_list: bool) -> Outcome | None:
        """Give the handler's deliveries newly decoded messages; if one fails, return why."""
        for index, delivery in enumerate(self.deliveries):
            if isinstance(delivery.argument, Failure):
                continue
            self.current_index = index
            decoded = []
            for message in delivery.messages:
                try:
                    decoded.append(decode(message))
                except Exception as exc:  # noqa: BLE001 - becomes the outcome
                    self.spans.start([message])
                    self.spans.end(exc)
                    return outcome_of(exc)
            delivery.argument = decoded if as_list else decoded[0]
        return None

    def call(self) -> object:
        """Make one attempt. It ends early if it is slow, or if it has undone a message.

        Returns:
            The offset to store, or None if no transaction has touched data and no key is used.
            With an async client, an awaitable of that value.

        Raises:
            ConfigurationError: The handler returned a coroutine or generator that has not run.
        """
        return backend_of(self._client).run(self._deliver())

    def prepare_forced_rerun(self) -> None:
        """Let the next attempt replace the latest one, and end after the same message."""
        self.attempts -= 1
        self.deliveries = self.completed
        self._may_end_early = False
        self._undoes_alone = False  # the test's observer must see an error, not fewer writes

    def restore_messages(self) -> None:
        """Undo what the latest attempt has changed in the consumed messages."""
        if self._snapshot is not None:
            self._snapshot.restore()
            self._snapshot = None

    def call_without_transaction(self) -> Steps[Outcome]:
        """Make one attempt outside a transaction, and report its outcome as the executor would."""
        try:
            with repeatable():  # at least once: the consumer itself repeats the handler's writes
                result = yield self.call
        except Exception as exc:  # noqa: BLE001 - the caller classifies the error
            return Failed(exc)
        return Committed(result)

    def _deliver(self) -> Steps[int | None]:
        self.attempts += 1
        if self._shows_messages and self._snapshot is None:
            messages = [message for each in self.deliveries for message in each.messages]
            self._snapshot = MessageSnapshot(messages, map(headers_of, messages))
        transaction = current_transaction.get()
        is_alone = len(self.deliveries) == 1
        shared = transaction if not is_alone and isinstance(transaction, Transaction) else None
        started_at = _working_time()
        for index, delivery in enumerate(self.deliveries):
            self.current_index = index
            call = self._call_function(delivery)
            if shared is None:
                yield from call
            elif not (yield from self._call_in_shared(shared, call)):
                self.current_index = index - 1
                break
            self.next_offset = offset_of(delivery.messages[-1]) + 1
            if _working_time() - started_at > _MAX_DURATION and self._may_end_early:
                break

        self.has_returned = True
        if not isinstance(transaction, Transaction):
            return None
        if not transaction.has_touched_data:
            # A task that the handler did not wait for may be the first to write or publish.
            if not transaction.inner_savepoints & started_here.get():
                yield from transaction.join()
            transaction.staged.close()
        uses_key = any(len(each.claims) > len(each.duplicates) for each in self.completed)
        return self.next_offset if transaction.has_touched_data or uses_key else None

    def _call_function(self, delivery: Delivery) -> Steps[None]:
        messages = delivery.without_duplicates(delivery.messages)
        if not messages:
            return
        argument = delivery.argument
        if isinstance(argument, list):  # a copy: a retry needs the messages that a handler removes
            argument = delivery.without_duplicates(argument)
        with self.spans.start(messages):
            result = yield from call_handler(partial(self._function, argument))
        # Another decorator can hide the kind of function from the check in `@app.topic`.
        if result is not None and isinstance(result, Coroutine | Generator | AsyncGenerator):
            raise ConfigurationError(
                f"{self.label.handler} returned a {type(result).__name__}, so its body has not run"
            )

    def _call_in_shared(self, transaction: Transaction, call: Steps[None]) -> Steps[bool]:
        """Make the current delivery's call, and return False if it has been undone alone.

        An error that is no fault of the handler, such as an outage, ends the whole attempt.
        """
        # The first message needs no savepoint, because the rollback of the attempt undoes it alone.
        has_savepoint = self._undoes_alone and self.current_index > 0
        try:
            with transaction.savepoint(self.label.digest) if has_savepoint else nullcontext():
                yield from call
        except Exception as exc:
            reason = transaction.lifecycle.abort_reason
            is_own_error = reason is None or reason.error is exc
            if not is_own_error or decide(Failed(exc)) is not Verdict.FAIL:
                raise
            self.suspect = Suspect(self.deliveries[self.current_index].messages[0], exc)
            if not has_savepoint or reason is not None:  # such as one too large to be replayed
                raise
            self.spans.end_latest(exc)
            return False
        return True


def _working_time() -> float:
    """Return a monotonic time that stands still while the batch waits for others' documents.

    A batch holds no locks then. If that time counted, each batch that had waited would end after
    one message, and more workers would only make more transactions. Its tries in vain do count: a
    batch that keeps losing its locks must stop growing, or each replay would be likelier to fail.
    """
    transaction = current_transaction.get()
    if not isinstance(transaction, Transaction):
        return clock.monotonic()
    return clock.monotonic() - transaction.budget.contention.seconds_waited
