"""The loop that moves an app's published messages from the outbox to Kafka."""

import contextlib
import logging
import threading
from collections.abc import Iterator
from functools import partial

from confluent_kafka import KafkaException
from pymongo.errors import PyMongoError

from saferetry._base import backoff, clock
from saferetry._base.deadline import Deadline
from saferetry._base.error_codes import Code, code_of, error_name
from saferetry._base.logins import Rejections, add_failure, refusal_in, rejection_in
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnySession
from saferetry._error_details import exc_info_of, format_for_log
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.errors import TokenUnavailableError
from saferetry._worker.outbox.relay.keeper import LeaseKeeper
from saferetry._worker.outbox.relay.lease import Handover, Lease, LeaseLostError
from saferetry._worker.outbox.relay.pending import PendingMessages, TopicSchedule
from saferetry._worker.outbox.relay.producer import (
    BatchRefusedError,
    ProducerSpentError,
    TransactionalProducer,
)
from saferetry._worker.outbox.relay.proof import Proof, Standstill
from saferetry._worker.outbox.relay.spans import Place
from saferetry._worker.outbox.relay.term import Term
from saferetry._worker.outbox.store import OutboxStore
from saferetry._worker.runtime.blocking import StepRunner
from saferetry._worker.runtime.retrying import StoppedError
from saferetry._worker.runtime.status import StatusReporter
from saferetry._worker.runtime.tracing import untraced
from saferetry._worker.runtime.wakeup import PollPause, Wakeup
from saferetry.errors import ConfigurationError

# All durations are in seconds.
_ACTIVE_POLL_INTERVAL = 0.1
_STANDBY_POLL_INTERVAL = 1.0
_MONGODB_TIMEOUT = 30.0
_RELEASE_TIMEOUT = 2.0
_SETTLE_TIMEOUT = 1.0  # for held messages, once the relay is to stop
_PROBLEM_GRACE = 10.0
_HANG_TIMEOUT = 300.0

_SUBJECT = "delivery"
_MONGODB_REMEDIES: dict[int | None, str] = {
    Code.UNAUTHORIZED: "it needs readWrite on saferetry_outbox and saferetry_relay",
    Code.INVALID_OPTIONS: "it needs MongoDB 5.0 or later",
}

_log = logging.getLogger("saferetry")


class Relay:
    """Competes for the app's lease, and sends messages while it holds it. Any number may run.

    Until the app has published something, it neither writes to MongoDB nor connects to Kafka.

    Args:
        store: The app's outbox.
        config: The user's Kafka settings.
        run_steps: Runs operations on the app's client.
        stopping: Ends `run` when it is set.
        wakeup: Is set when this process has committed a message, and after `stopping`.

    Attributes:
        rejections: Those of MongoDB that its latest attempts have met.
    """

    def __init__(
        self,
        store: OutboxStore,
        config: KafkaConfig,
        run_steps: StepRunner,
        stopping: threading.Event,
        wakeup: Wakeup,
    ) -> None:
        self.rejections: Rejections | None = None
        self._store = store
        self._config = config
        self._run_steps = run_steps
        self._stopping = stopping
        self._wakeup = wakeup
        self._round_pause = PollPause(wakeup, stopping)
        self._lease = Lease(store)
        self._schedule = TopicSchedule()
        self._standstills: dict[Place, Standstill] = {}
        self._has_checked_index = False
        self._has_polled_early = False
        self._connection_errors: dict[int, str] = {}

    def run(self, reporter: StatusReporter) -> None:
        """Work until the run stops. Outages are waited out, and shown in the app's status.

        Raises:
            ConfigurationError: A Kafka setting is invalid.
        """
        reporter.has_started = True
        pause = 0.0
        while not self._stopping.wait(pause):
            reporter.heartbeat(_HANG_TIMEOUT)
            try:
                self._compete(reporter)
            except BatchRefusedError, LeaseLostError, ProducerSpentError, StoppedError:
                pause = 0.0
            except ConfigurationError:
                raise
            except Exception as exc:  # noqa: BLE001 - a fenced producer can raise even SystemError
                pause = self._on_failure(exc, reporter)
            else:
                self._stand_by()
                pause = 0.0

    def _stand_by(self) -> None:
        """Wait for the next poll, which comes early if this process commits its first message.

        After that poll some relay leads, and that one polls often enough.
        """
        if self._has_polled_early:
            self._stopping.wait(_STANDBY_POLL_INTERVAL)
        else:
            self._has_polled_early = self._wakeup.wait(_STANDBY_POLL_INTERVAL)

    def _compete(self, reporter: StatusReporter) -> None:
        """Lead, if there are messages and no other relay does."""
        with self._session() as session:
            pending = PendingMessages(self._store, self._lease, session)
            if topics := self._run(pending.topics()):
                self._store.has_messages = True
                self._run(self._store.prepare())
                if not self._has_checked_index:
                    self._run(self._store.add_held_index())
                    self._has_checked_index = True
                if handover := self._run(self._lease.acquire(session)):
                    with self._releasing_lease():
                        self._lead(handover, pending, topics[0], reporter)
        self.rejections = None
        reporter.resolve(_SUBJECT)

    def _lead(
        self, handover: Handover, pending: PendingMessages, any_topic: str, reporter: StatusReporter
    ) -> None:
        """Serve one term, which only an exception ends."""

        def on_wait(cause: str) -> None:
            self._report(reporter, cause)
            self._keep_lease(reporter)

        producer = TransactionalProducer(self._config, handover.kafka_id, on_wait)
        self._connection_errors = producer.connection_errors
        self.rejections = None  # MongoDB has granted the lease
        with contextlib.closing(producer), LeaseKeeper(self._lease, self._run) as keeper:
            proof = Proof(self._lease, pending, producer.reader, keeper.run, self._standstills)
            term = Term(self._store.app, self._lease, pending, producer, proof, keeper.run)
            producer.connect(any_topic)
            term.recover(handover)
            try:
                self._serve_rounds(term, reporter)
            except StoppedError:
                if not producer.is_in_transaction:  # whose abort would void any proof
                    _settle_briefly(proof)
                raise

    def _serve_rounds(self, term: Term, reporter: StatusReporter) -> None:
        while True:
            next_round = clock.monotonic() + _ACTIVE_POLL_INTERVAL
            if not self._serve_topics(term, reporter):
                # Also after a small batch: a trickle must not cause a flood of transactions.
                self._round_pause.wait(next_round - clock.monotonic())
            self._keep_lease(reporter)

    def _serve_topics(self, term: Term, reporter: StatusReporter) -> bool:
        """Send one batch of each topic, and return whether more are waiting."""
        term.producer.poll()
        keep_lease = partial(self._keep_lease, reporter)
        term.settle_held(keep_lease)
        has_more = False
        names = term.run_steps(term.pending.topics())
        for topics in self._schedule.due(name for name in names if name not in term.proof.doubted):
            has_more |= term.send(topics, keep_lease)
        self._connection_errors.clear()
        reporter.resolve(_SUBJECT)
        return has_more

    def _keep_lease(self, reporter: StatusReporter) -> None:
        """Renew the lease when that is due, or raise if the term is over."""
        if self._stopping.is_set():
            raise StoppedError
        reporter.heartbeat(_HANG_TIMEOUT)
        if self._lease.needs_renewal:
            self._run(self._lease.renew())

    def _on_failure(self, exc: Exception, reporter: StatusReporter) -> float:
        """Report an error if the app is known to publish, and return the seconds to wait."""
        # Atlas may refuse the poll of an app that needs no privilege on the outbox.
        describe = refusal_in if self._store.has_messages else rejection_in
        self.rejections = add_failure(self.rejections, exc, describe)
        if self._store.has_messages:
            cause = _unwrap(exc)
            self._log_failure(cause)
            self._report(reporter, _describe(cause))
        elif code_of(exc) == Code.UNAUTHORIZED:
            return backoff.UNAUTHORIZED_RELAY.after()
        return backoff.RELAY.after()

    def _log_failure(self, exc: BaseException) -> None:
        message = "%s: the relay starts over after %s"
        if isinstance(exc, KafkaException | PyMongoError | TokenUnavailableError):
            _log.warning(message, self._store.app, _describe(exc))
        else:  # a bug, for example in the user's `error_cb`, which only its frames can locate
            report = format_for_log(exc, is_handlers=False)
            _log.warning(message, self._store.app, report, exc_info=exc_info_of(exc))

    def _report(self, reporter: StatusReporter, reason: str) -> None:
        # After a rejected login or certificate, the request itself has only timed out.
        reasons = "; ".join([reason, *self._connection_errors.values()])
        reporter.report(_SUBJECT, f"the relay cannot send: {reasons}", grace=_PROBLEM_GRACE)

    @contextlib.contextmanager
    def _releasing_lease(self) -> Iterator[None]:
        goes_on = False
        try:
            yield
        except BatchRefusedError, ProducerSpentError:
            # Another relay would do no better, and would have to find a refused message again.
            goes_on = True
            raise
        finally:
            if not goes_on or self._stopping.is_set():
                with contextlib.suppress(PyMongoError, LeaseLostError):  # it expires anyway
                    self._run_steps(_within(_RELEASE_TIMEOUT, self._lease.release()))

    @contextlib.contextmanager
    def _session(self) -> Iterator[AnySession]:
        session = self._store.client.start_session(causal_consistency=True)
        try:
            yield session
        finally:
            self._run(_end(session))

    def _run[T](self, steps: Steps[T]) -> T:
        return self._run_steps(_within(_MONGODB_TIMEOUT, steps))


def _settle_briefly(proof: Proof) -> None:
    """Try to leave nothing held: such messages are unproven, and no successor may come soon."""
    until = clock.monotonic() + _SETTLE_TIMEOUT
    while proof.topics and clock.monotonic() < until:
        clock.sleep(_ACTIVE_POLL_INTERVAL)
        proof.sweep(lambda: None)
    if held := sum(map(proof.count, proof.topics)):
        _log.warning("the relay leaves held messages in the outbox for its successor: %d", held)


def _within[T](seconds: float, steps: Steps[T]) -> Steps[T]:
    with Deadline(seconds), untraced():
        return (yield from steps)


def _end(session: AnySession) -> Steps[None]:
    yield session.end_session


def _unwrap(exc: BaseException) -> BaseException:
    """Return the error behind a `SystemError` of confluent-kafka, or else the error itself."""
    if isinstance(exc, SystemError) and exc.__cause__ is not None:
        return exc.__cause__
    return exc


def _describe(exc: BaseException) -> str:
    """Name an error without the text of MongoDB's, which may quote a document."""
    if isinstance(exc, KafkaException):
        return f"{exc.args[0].name()} ({exc.args[0].str()})"
    if isinstance(exc, TokenUnavailableError):
        return str(exc)
    remedy = _MONGODB_REMEDIES.get(code_of(exc))
    return error_name(exc) + (f" ({remedy})" if remedy else "")
