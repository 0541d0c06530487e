"""Sends outbox messages in Kafka transactions whose outcome a successor can look up.

Kafka cannot be asked whether a transaction has committed. But a transaction can include a consumer
group's offset, so each one sets that of an otherwise unused group to a random number: its receipt.
It does so for each of its topics, because Kafka deletes a topic's offsets together with it.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple, TypeVar

from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition

from saferetry._base import backoff, clock
from saferetry._driver.types import Document
from saferetry._kafka import clients
from saferetry._kafka.config import KafkaConfig
from saferetry._kafka.errors import is_transient_kafka_error
from saferetry._outbox.messages import ID_HEADER
from saferetry._runtime.green_threads import call_blocking
from saferetry._runtime.retrying import retry

T = TypeVar("T")

# All durations are in seconds.
_WAIT_SLICE = 2.0
_OFFSETS_TIMEOUT = 5.0  # this call cannot be resumed, so it must end within the lease
_OFFSETS_PATIENCE = _OFFSETS_TIMEOUT + _WAIT_SLICE  # librdkafka's own error says more
_REQUEST_TIMEOUT = 20.0
_SHORTEST_RESEND = 0.8 * clients.RELAY_RETRY_BACKOFF_MS / 1000  # librdkafka's jitter is 20 %

# Errors that concern one topic or message, and not the producer.
_REFUSALS = frozenset(
    {
        KafkaError._MSG_TIMED_OUT,
        KafkaError._UNKNOWN_PARTITION,
        KafkaError._UNKNOWN_TOPIC,
        KafkaError.INVALID_MSG,
        KafkaError.INVALID_RECORD,
        KafkaError.INVALID_TIMESTAMP,
        KafkaError.MSG_SIZE_TOO_LARGE,
        KafkaError.POLICY_VIOLATION,
        KafkaError.RECORD_LIST_TOO_LARGE,
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.TOPIC_EXCEPTION,
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError.UNSUPPORTED_COMPRESSION_TYPE,
        KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT,
    }
)


class BatchRefusedError(Exception):
    """A topic has not taken a batch, and no commit was attempted. The text is the error's name.

    Attributes:
        topics: Those that have refused a message. Empty if Kafka does not say which.
    """

    def __init__(self, error: str, topics: set[str]) -> None:
        super().__init__(error)
        self.topics = topics


class _Failure(NamedTuple):
    error: KafkaError
    topic: str | None = None


class TransactionalProducer:
    """One epoch of the relay's transactional ID. Close it after any error. Not thread-safe.

    Whatever may wait in librdkafka goes through `call_blocking`, for a relay in a gevent worker.

    Args:
        config: The user's Kafka settings.
        kafka_id: The transactional ID, and the group that holds the receipts.
        on_wait: Called every few seconds while Kafka does not answer. It may raise to give up.

    Attributes:
        connection_errors: librdkafka's latest description of each kind of connection error.
        is_spent: Whether a copy of its last commit request may still reach Kafka. That request
            names only the epoch, and so would commit a part of the next transaction (KIP-890).

    Raises:
        ConfigurationError: A setting is invalid.
    """

    def __init__(self, config: KafkaConfig, kafka_id: str, on_wait: Callable[[], None]) -> None:
        # The callbacks must not refer to `self`: the cycle would keep the connections open.
        delivery_errors: list[_Failure] = []
        connection_errors: dict[int, str] = {}

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is not None:
                delivery_errors.append(_Failure(error, message.topic()))

        def on_error(error: KafkaError) -> None:
            connection_errors[error.code()] = error.str()

        # A new client waits for its first OAuth token.
        self._producer = call_blocking(
            clients.relay_producer, config, kafka_id, on_error, on_delivery
        )
        self._reader = call_blocking(clients.receipt_reader, config, kafka_id, on_error)
        self.connection_errors = connection_errors
        self.is_spent = False
        self._delivery_errors = delivery_errors
        self._group = self._reader.consumer_group_metadata()
        self._on_wait = on_wait
        self._known_topics: set[str] = set()
        self._is_in_transaction = False

    def fence_predecessors(self) -> None:
        """Shut out all earlier producers, and wait until their transaction is decided."""
        self._wait_for(self._init_transactions)

    def last_receipt(self, topic: str) -> int:
        """Return the receipt of the topic's last committed batch; negative if there is none."""

        def read(timeout: float) -> int:
            [partition] = self._reader.committed([TopicPartition(topic, 0)], timeout)
            if partition.error is not None:
                raise KafkaException(partition.error)
            return partition.offset

        return self._wait_for(read)

    def topic_error(self, topic: str) -> str | None:
        """Return the error's name if a topic is missing or hidden, which `send` would wait out."""
        if topic not in self._known_topics:
            metadata = self._wait_for(lambda timeout: self._producer.list_topics(topic, timeout))
            if (error := metadata.topics[topic].error) is not None:
                return str(error.name())
            self._known_topics.add(topic)
        return None

    def send(self, batches: Mapping[str, Sequence[Document]], receipt: int) -> None:
        """Commit the messages of these topics together with their receipt.

        Raises:
            BatchRefusedError: Nothing was committed. After any other error, that is unknown.
        """
        self._producer.begin_transaction()
        self._is_in_transaction = True
        for topic, messages in batches.items():
            self._produce(topic, messages)
        self._wait_for(self._flush)
        failures = list(self._delivery_errors)
        try:
            # Also after a failed delivery: only a transactional call reports the original cause.
            self._add_receipt([TopicPartition(topic, 0, receipt) for topic in batches])
        except KafkaException as exc:
            failures.insert(0, _Failure(exc.args[0]))
        except TimeoutError:
            # Never a refusal: the next term must look for this receipt, and so wait for the
            # coordinator, instead of leaving one more call behind.
            reason = "Kafka has not taken the receipt"
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, reason)) from None
        if refusals := [each for each in failures if each.error.code() in _REFUSALS]:
            topics = {each.topic for each in refusals if each.topic is not None}
            raise BatchRefusedError(refusals[0].error.name(), topics)
        if failures:
            raise KafkaException(failures[0].error)
        self._commit()

    def poll(self) -> None:
        """Run the clients' callbacks, which report errors and refresh OAuth tokens."""
        self._producer.poll(0)
        self._reader.poll(0)

    def close(self) -> None:
        """Disconnect. If an open transaction cannot be aborted now, the successor ends it."""
        call_blocking(self._disconnect)

    def _add_receipt(self, offsets: list[TopicPartition]) -> None:
        """Add offsets to the transaction, or raise `TimeoutError` and leave the call behind.

        librdkafka ignores this call's timeout while it looks for the group's coordinator. If a
        broker knows none, it asks again only when a connection changes, which can take ten
        minutes. A late call is harmless, since its transaction never commits.
        """
        outcome: Future[None] = Future()

        def report_outcome() -> None:
            try:
                call_blocking(self._send_offsets, offsets)
            except BaseException as exc:  # noqa: BLE001 - raised in the relay's thread
                outcome.set_exception(exc)
            else:
                outcome.set_result(None)

        threading.Thread(target=report_outcome, name="saferetry-receipt", daemon=True).start()
        outcome.result(_OFFSETS_PATIENCE)

    def _commit(self) -> None:
        """Commit, and find out whether librdkafka may have sent that request twice.

        It reports no resend, and not every lost connection. But it pauses before each resend.
        """
        started = clock.monotonic()
        self._wait_for(self._commit_transaction)
        self._is_in_transaction = False
        self.is_spent = clock.monotonic() - started >= _SHORTEST_RESEND

    def _disconnect(self) -> None:
        if self._is_in_transaction:
            with contextlib.suppress(KafkaException, SystemError):
                self._producer.abort_transaction(_WAIT_SLICE)
        del self._producer
        self._reader.close()

    def _produce(self, topic: str, messages: Sequence[Document]) -> None:
        """Queue the messages. What the client refuses counts as a failed delivery."""
        try:
            for message in messages:
                headers = [*map(tuple, message["headers"]), (ID_HEADER, message["id"])]
                self._producer.produce(topic, message["value"], message["key"], headers=headers)
        except KafkaException as exc:
            self._delivery_errors.append(_Failure(exc.args[0], topic))
        except (KeyError, TypeError, ValueError) as exc:  # the document was edited
            raise BatchRefusedError(type(exc).__name__, {topic}) from None

    def _init_transactions(self, timeout: float) -> None:
        self._producer.init_transactions(timeout)

    def _send_offsets(self, offsets: list[TopicPartition]) -> None:
        self._producer.send_offsets_to_transaction(offsets, self._group, _OFFSETS_TIMEOUT)

    def _commit_transaction(self, timeout: float) -> None:
        self._producer.commit_transaction(timeout)

    def _flush(self, timeout: float) -> None:
        if self._producer.flush(timeout) and not self._delivery_errors:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

    def _wait_for(self, request: Callable[[float], T]) -> T:
        """Repeat a call with a short timeout, so that the relay can renew its lease or stop.

        `request` must not be a method of the confluent-kafka producer itself. That would keep its
        connections open after `close`, until the garbage collector frees a failed attempt.
        """

        def before_wait() -> None:
            self.poll()
            self._on_wait()

        return retry(
            lambda: call_blocking(request, _WAIT_SLICE),
            backoff.PRODUCER_REQUEST,
            _can_resume,
            timeout=_REQUEST_TIMEOUT,
            before_wait=before_wait,
        )


def _can_resume(exc: BaseException) -> bool:
    """Return whether a failed request may be repeated without aborting the transaction."""
    if not isinstance(exc, KafkaException):
        return False
    error = exc.args[0]
    return not error.txn_requires_abort() and is_transient_kafka_error(error)


def check_settings(config: KafkaConfig) -> None:
    """Raise `ConfigurationError` now for a setting that would end the run at its first message."""
    # Without brokers, the clients connect to nothing.
    offline = {**config.settings, "bootstrap.servers": "", "metadata.broker.list": ""}
    if callable(offline.get("oauth_cb")):  # an outage of the token service is no wrong setting
        offline["oauth_cb"] = lambda _config: ("unused", clock.since_epoch() + _REQUEST_TIMEOUT)
    TransactionalProducer(KafkaConfig(config.app, offline), "check", on_wait=lambda: None).close()
