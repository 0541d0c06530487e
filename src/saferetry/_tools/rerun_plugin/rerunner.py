"""Rolls each writing call back once, and compares its two attempts.

Findings are collected and never raised, because a view or `on_failure` could swallow an error.

Only the numbers of writes are compared, because correct handlers write fresh IDs and times. Even
those may differ if another writer changes the data between the attempts: two calls that compete for
the last ticket can both get it at first. A call that overlaps with another writer therefore runs
twice, but its second attempt is not judged.
"""

import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from saferetry._base.steps import Steps
from saferetry._client.driver.binding import current_transaction
from saferetry._client.driver.outside import left_transactions
from saferetry._client.driver.types import AnyClient, AnySession
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.model import Committed, Failed, Outcome, Unavailable, UnitOfWork
from saferetry._engine.attempt.observers import CallObserver, observers
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._frameworks.celery import TaskWatch
from saferetry._handlers.idempotency.invocation import Fallback
from saferetry._tools.rerun_plugin import report
from saferetry._tools.rerun_plugin.findings import Findings, Write
from saferetry._tools.rerun_plugin.http_requests import RequestWatch
from saferetry._tools.rerun_plugin.rejections import without_rejected
from saferetry._tools.rerun_plugin.trace import Trace, TracedStaging
from saferetry._tools.rerun_plugin.watching import count_writes, watching
from saferetry._tools.rerun_plugin.work import (
    calls_in,
    is_divided_after_failure,
    is_handlers_failure,
    is_of_topic,
    runs_handler,
)
from saferetry.errors import SafeRetryError


@dataclass(slots=True)
class _Call:
    """The attempts of a handler for one call, or those of its `on_failure`.

    Attributes:
        is_fallback: whether they are those of `on_failure`.
        first: the attempt that was rolled back on purpose, once there is one.
        has_overlapped: whether another writer has been active during the call.
    """

    is_fallback: bool
    first: Trace | None = None
    has_overlapped: bool = False


@dataclass(frozen=True, slots=True)
class _Attempt:
    """An attempt that is running.

    Attributes:
        callers_error: the error that the caller was handling when the attempt began.
        raised: each error that has rolled writes back, and the work that it has ended. The
            innermost handler comes first.
    """

    work: UnitOfWork
    transaction: Transaction
    call: _Call
    trace: Trace
    callers_error: BaseException | None = field(default_factory=sys.exception)
    raised: list[tuple[BaseException, UnitOfWork]] = field(default_factory=list)


class Rerunner(CallObserver):
    """Forces the reruns of all handlers in the process. Thread-safe."""

    def __init__(self) -> None:
        self._findings = Findings()
        self._lock = threading.RLock()
        self._running: dict[object, _Attempt] = {}  # by transaction
        self._calls = WeakKeyDictionary[RetryBudget, _Call]()  # a call's attempts share a budget
        self._tasks = TaskWatch(self._on_task)
        self._requests = RequestWatch(self._on_request)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Force reruns during this block."""
        with watching(self), closing(self._tasks), closing(self._requests):
            yield

    def take_findings(self) -> Findings:
        """Return what has been found since this was last called."""
        findings, self._findings = self._findings, Findings()
        return findings

    def around_attempt(
        self, work: UnitOfWork, transaction: Transaction, steps: Steps[Outcome]
    ) -> Steps[Outcome]:
        """Trace an attempt, and judge its outcome."""
        attempt = self._begin(work, transaction)
        try:
            outcome = yield from steps
        except (SafeRetryError, SystemExit) as exc:  # these can end an attempt without an outcome
            self._judge(attempt, Failed(exc))
            raise
        finally:
            with self._lock:
                del self._running[transaction]
        self._judge(attempt, outcome)
        return outcome

    def wants_rerun(self, transaction: Transaction) -> bool:
        """Return whether this is the first attempt of its call that has written and returned."""
        attempt = self._running.get(transaction)
        if attempt is None or observers[-1] is not self:  # `deliver_twice` makes its own rollback
            return False
        trace = attempt.trace
        trace.count = count_writes(transaction, attempt.work.label.digest)
        if attempt.call.first is not None or not trace.writes():
            return False
        attempt.call.first = trace
        return True

    def on_write(self, client: AnyClient, namespaces: set[str], /) -> None:
        """Trace a handler's write. Any other may change what a second attempt reads."""
        collections = sorted(map(_collection_of, namespaces))
        target = ", ".join(name for name in collections if not name.startswith("saferetry_"))
        if not target:
            return
        if (attempt := self._current()) is None:
            self._note_overlap()
        elif attempt.transaction.session_for(client) is None:
            write = Write(attempt.trace.lines.current(), target)
            self._findings.breaches.append(report.other_cluster(attempt.trace.handler, write))
        else:
            attempt.trace.add_write(target)
            attempt.trace.namespaces |= namespaces

    def on_read(self, client: AnyClient, namespace: str, query: object, /) -> None:
        """List a handler's search in a collection that it has written to."""
        attempt = self._current()
        if attempt is None or client is not attempt.transaction.session.client:
            return
        if namespace in attempt.trace.namespaces and not _is_lookup_by_id(query):
            place = f"{attempt.trace.lines.current()}: search in {_collection_of(namespace)}"
            self._findings.searches.append((place, attempt.trace.handler))

    def on_undone_writes(
        self, work: UnitOfWork, transaction: Transaction, scope: object, error: BaseException
    ) -> None:
        """List the writes that an exception has rolled back, unless they will be tried again."""
        attempt = self._running.get(transaction)
        if not attempt or is_divided_after_failure(work) or not is_handlers_failure(work, error):
            return
        if attempt.call.first is not None:
            return  # it is listed already, or caused by the rerun
        attempt.raised.append((error, work))
        cause = _cause_of_rollback(attempt, error)
        trace = attempt.trace
        writes = without_rejected(trace.writes(scope), trace.lines, error, attempt.callers_error)
        findings = self._findings
        listed = findings.topic_rollbacks if is_of_topic(attempt.work) else findings.rollbacks
        listed.extend((cause, str(write)) for write in writes)

    def before_save(self, label: CallLabel, session: AnySession) -> None:  # noqa: ARG002
        """Note a nested handler that has written in a second attempt."""
        attempt = self._current()
        if attempt and attempt.call.first is not None and attempt.trace.writes(label.digest):
            self._note_covered(label)

    def _note_covered(self, label: CallLabel) -> None:
        self._findings.covered.append((str(label.app), str(label.handler)))

    def _on_task(self, name: str) -> None:
        self._findings.tasks += self._places_of(name)

    def _on_request(self, method: str) -> None:
        self._findings.requests += self._places_of(method)

    def _places_of(self, effect: str) -> Iterator[tuple[str, str]]:
        """Yield the running line with each handler whose rerun would repeat it.

        A rerun also repeats a block of `outside_transaction`.
        """
        for transaction in _enclosing_transactions():
            attempt = self._running.get(transaction)
            if attempt is not None and not transaction.has_ended:
                yield f"{attempt.trace.lines.current()}: {effect}", attempt.trace.handler

    def _current(self) -> _Attempt | None:
        """Return the attempt that the running code belongs to."""
        attempt = self._running.get(current_transaction.get())
        return None if attempt is None or attempt.transaction.has_ended else attempt

    def _begin(self, work: UnitOfWork, transaction: Transaction) -> _Attempt:
        trace = Trace(work)
        transaction.staged = TracedStaging(trace.add_write)
        is_fallback = isinstance(work, Fallback)
        with self._lock:
            self._tasks.connect_if_imported()
            self._requests.connect_if_imported()
            call = self._calls.get(transaction.budget)
            if call is None or call.is_fallback != is_fallback:
                call = self._calls[transaction.budget] = _Call(is_fallback)
            call.has_overlapped |= bool(self._running.keys() - _enclosing_transactions())
            self._note_overlap(transaction.budget)
            attempt = self._running[transaction] = _Attempt(work, transaction, call, trace)
        return attempt

    def _note_overlap(self, own: RetryBudget | None = None) -> None:
        """Mark all calls but those that the running code is a part of."""
        exempt = {own, *(each.budget for each in _enclosing_transactions())}
        with self._lock:
            for budget, call in self._calls.items():
                call.has_overlapped |= budget not in exempt

    def _judge(self, attempt: _Attempt, outcome: Outcome) -> None:
        trace, first = attempt.trace, attempt.call.first
        findings = self._findings
        if first is None:
            return
        if first is trace:
            if isinstance(outcome, Unavailable):
                breach = report.refused_rerun(trace.handler, outcome.error, trace.writes())
                findings.breaches.append(breach)
            else:
                handler = (trace.lines.definition, trace.handler)
                findings.reruns += [handler] * calls_in(attempt.work)
                if runs_handler(attempt.work):
                    self._note_covered(attempt.work.label)
        elif isinstance(outcome, Committed):
            self._conclude(attempt, _difference(first, trace))
        elif (
            isinstance(outcome, Failed)
            and trace.count is None  # a later error, as for its result, is not the rerun's doing
            and is_handlers_failure(attempt.work, outcome.error)
        ):
            line = trace.lines.origin_of(outcome.error)
            self._conclude(attempt, report.failed_rerun(trace.handler, line, outcome.error))

    def _conclude(self, attempt: _Attempt, breach: str | None) -> None:
        if attempt.call.has_overlapped:
            self._findings.unchecked += [attempt.trace.handler] * calls_in(attempt.work)
        elif breach is not None:
            self._findings.breaches.append(breach)


def _difference(first: Trace, second: Trace) -> str | None:
    """Describe two attempts that have returned, if their numbers of writes differ."""
    before, after = first.count or 0, second.count or 0
    # The same writes can do more a moment later, as when they delete what has expired.
    if before == after or (before < after and first.writes() == second.writes()):
        return None
    return report.different_writes(first.handler, (before, after), first.writes(), second.writes())


def _cause_of_rollback(attempt: _Attempt, error: BaseException) -> str:
    """Describe an error in the same words for each handler that it passes through."""
    trace = attempt.trace
    innermost = next(work for each, work in attempt.raised if each is error)
    handler = innermost.label.handler
    if innermost is not attempt.work:
        handler += f" (from {trace.handler})"
    return f"{trace.lines.origin_of(error)}: {type(error).__name__} in {handler}"


def _enclosing_transactions() -> set[Transaction]:
    candidates = (current_transaction.get(), *left_transactions.get())
    return {each for each in candidates if isinstance(each, Transaction)}


def _collection_of(namespace: str) -> str:
    """Leave out the database, whose name often differs from test to test."""
    return namespace.partition(".")[2]


def _is_lookup_by_id(query: object) -> bool:
    return isinstance(query, Mapping) and "_id" in query and not isinstance(query["_id"], Mapping)
