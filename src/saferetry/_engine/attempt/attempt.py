"""One attempt at a unit of work: run it in a transaction, mark it as complete, and commit."""

import logging
from asyncio import CancelledError
from functools import partial
from typing import Any

from pymongo.errors import ConnectionFailure, OperationFailure, PyMongoError

from saferetry._base.blame import UnusableValueError, is_programs_fault
from saferetry._base.error_codes import (
    TRANSACTION_LIMITS,
    UNKNOWN_COMMIT_LABEL,
    Code,
    Fault,
    classify,
    code_of,
    has_label,
    is_dns_outage,
)
from saferetry._base.objects import module_name_of
from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.types import AnyClient
from saferetry._engine.attempt.exits import report_failure
from saferetry._engine.attempt.model import (
    AlreadyCompletedError,
    Committed,
    Completion,
    Failed,
    ForcedRerun,
    Outcome,
    Retry,
    Unavailable,
    UnitOfWork,
)
from saferetry._engine.attempt.observers import observers
from saferetry._engine.attempt.recording import has_done_work
from saferetry._engine.objects.attempts import settle_objects, watch_objects
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.context import call_in_transaction, open_transactions
from saferetry._engine.transaction.deployment import deployment_of
from saferetry._engine.transaction.state import AttemptAborted, State
from saferetry.errors import SafeRetryError

_MAX_DIVERGED_REPLAYS = 50

_log = logging.getLogger("saferetry")


class Attempt:
    """A single run of the user's code.

    Args:
        work: what to run.
        client: the app's client.
        completion: marks the work as complete.
        budget: how long statements and the commit may be retried.
        always_save: mark the work as complete even if the call has done none.
        earlier_outage: the error with which an attempt that had touched data has used up the
            budget. It is the outcome of this attempt too, unless the work touches data again.

    Attributes:
        has_touched_data: whether the work itself has tried to read, write or publish.
        may_have_committed: whether a commit was sent and not definitely rejected.
        failed_after_writing: whether the work has failed, and had changes to roll back.
    """

    def __init__(
        self,
        work: UnitOfWork,
        client: AnyClient,
        completion: Completion,
        budget: RetryBudget,
        *,
        always_save: bool = False,
        earlier_outage: BaseException | None = None,
    ) -> None:
        self.has_touched_data = False
        self.may_have_committed = False
        self.failed_after_writing = False
        self._work = work
        self._client = client
        self._completion = completion
        self._always_save = always_save
        self._earlier_outage = earlier_outage
        self._transaction = self._new_transaction(budget)

    def _new_transaction(self, budget: RetryBudget) -> Transaction:
        deployment, label = deployment_of(self._client), self._work.label
        return deployment.new_transaction(self._client, label, budget, self._is_completed_elsewhere)

    def run(self) -> Steps[Outcome]:
        """Run the work and end its transaction. A place in a queue is kept only for a rerun.

        The callbacks come last, so that no other call waits for them.
        """
        transaction = self._transaction
        steps = self._run_and_release()
        for observer in observers:
            steps = observer.around_attempt(self._work, transaction, steps)
        try:
            outcome = yield from steps
            if transaction.callbacks and isinstance(outcome, Committed):
                yield from transaction.run_callbacks(str(self._work.label.handler))
        finally:
            transaction.callbacks.clear()  # their arguments must not wait for the cycle collector
        return outcome

    def _run_and_release(self) -> Steps[Outcome]:
        transaction = self._transaction
        watch_objects(transaction)
        if (listed := open_transactions.get()) is not None:
            listed.add(transaction)
        try:
            with self._transaction.budget.covering_pool_waits(self._client):
                outcome = yield from self._run()
        finally:
            if listed is not None:
                listed.discard(transaction)
            transaction.disown()
            transaction.budget.on_attempt_end()
            obstacle = settle_objects(transaction)
        reruns = isinstance(outcome, Retry) and not isinstance(outcome.error, AlreadyCompletedError)
        if reruns and obstacle is not None:
            reruns, outcome = False, Unavailable(obstacle)
        if not reruns:
            budget = transaction.budget
            budget.contention.release(budget, has_finished=not isinstance(outcome, Unavailable))
        return outcome

    def _run(self) -> Steps[Outcome]:
        transaction = self._transaction
        run_shielded = backend_of(self._client).run_shielded
        try:
            outcome = yield from self._run_work()
            if isinstance(outcome, Failed) and transaction.lifecycle.state is State.ACTIVE:
                yield from transaction.confirm_reads()
                if transaction.lifecycle.abort_reason is not None:
                    outcome = self._outcome_of_abort(outcome.error)
        except AttemptAborted:  # raised by one of our own statements, or by the commit
            outcome = self._outcome_of_abort(None)
        except GeneratorExit:
            raise  # no further step can run, so the transaction is left to the reaper
        except BaseException as exc:
            loses_writes = _may_pass_for_success(exc) and self._has_uncommitted_writes()
            if loses_writes and isinstance(exc, SystemExit):
                report_failure(exc)
            yield partial(run_shielded, transaction.abort())
            if loses_writes:
                self._on_undone_writes(exc)
                _log.warning(
                    "%s: ended by %s; its writes were rolled back. If that is the handler's "
                    "normal end, return from it instead, and exit or raise after the call",
                    self._work.label.handler,
                    "sys.exit" if isinstance(exc, SystemExit) else type(exc).__name__,
                )
            raise
        if isinstance(outcome, Failed):
            self.failed_after_writing = has_done_work(transaction, self._work.label.digest, None)
            if self.failed_after_writing:
                report_failure(outcome.error)
                self._on_undone_writes(outcome.error)
        if not transaction.has_ended:
            succeeded = isinstance(outcome, Committed)
            yield partial(run_shielded, transaction.abort(succeeded=succeeded))
        elif isinstance(outcome, Committed):
            self._completion.add_follow_up(transaction)
            for follow_up in transaction.follow_ups:
                yield from follow_up()
        return outcome

    def _has_uncommitted_writes(self) -> bool:
        """Return whether there are writes for which no commit can have been sent."""
        transaction = self._transaction
        if transaction.lifecycle.state in (State.COMMITTING, State.COMMITTED):
            return False
        return has_done_work(transaction, self._work.label.digest, None)

    def _on_undone_writes(self, error: BaseException) -> None:
        work = self._work
        for observer in observers:
            observer.on_undone_writes(work, self._transaction, work.label.digest, error)

    def _run_work(self) -> Steps[Outcome]:
        transaction = self._transaction
        work = self._work
        yield from transaction.start()
        result = None
        raised: BaseException | None = None
        transaction.budget.on_handler_start()
        try:
            result = yield lambda: call_in_transaction(transaction, work.label.digest, work.call)
            if transaction.inner_savepoints:
                transaction.drop_unfinished(failed=False)
        except AttemptAborted:
            pass
        except BaseExceptionGroup as group:
            if group.subgroup(AttemptAborted) is None:
                raised = group
        except Exception as exc:  # noqa: BLE001 - becomes the outcome
            raised = exc
        finally:
            transaction.budget.on_handler_end()
            if transaction.inner_savepoints:
                transaction.drop_unfinished(failed=True)
        yield from transaction.join()
        self.has_touched_data = transaction.has_touched_data
        if transaction.lifecycle.abort_reason is not None:
            return self._outcome_of_abort(raised)
        if self._earlier_outage is not None and not self.has_touched_data:
            # The work may only remember what was rolled back, as in a set of the IDs it has seen.
            return Unavailable(self._earlier_outage)
        if raised is not None:
            # Such an outage is that of another cluster's client.
            is_outage = isinstance(raised, ConnectionFailure) or is_dns_outage(raised)
            return Retry(raised) if is_outage else Failed(raised)
        if observers and any(each.wants_rerun(transaction) for each in observers):
            return ForcedRerun(SafeRetryError("--saferetry-rerun has rolled the attempt back"))
        try:
            return (yield from self._save_and_commit(result))
        except UnusableValueError as exc:
            return Failed(exc)

    def _save_and_commit(self, returned: Any) -> Steps[Outcome]:
        """Save the record and the staged documents, and commit.

        Every transaction with a statement is committed, even if it seems to have changed nothing,
        because a reply's counters do not prove that. A handler that has touched no data and returns
        None has nothing to make durable, and so does not wait for the majority.
        """
        transaction = self._transaction
        result, stored = self._completion.encode(returned)
        transaction.staged.close()
        try:
            if self._always_save or has_done_work(transaction, self._work.label.digest, returned):
                yield from self._completion.save(stored, transaction.session)
            elif transaction.has_touched_data:
                yield from self._completion.save_without_work(stored, transaction)
            else:
                return Committed(None)
            # Even a transaction that has only read is committed: that makes its reads durable.
            if transaction.staged:
                yield from transaction.staged.write(transaction.session)
        except AlreadyCompletedError as exc:
            return Retry(exc)
        except PyMongoError as exc:
            if classify(exc).is_infrastructure:
                return _outcome_of_outage(exc)
            if code_of(exc) == Code.TRANSACTION_TOO_LARGE_FOR_CACHE:
                return Failed(exc)  # the handler's writes have filled it
            if transaction.staged and code_of(exc) in TRANSACTION_LIMITS:
                return Failed(exc)
            raise  # an oversized record is not the handler's failure
        yield from transaction.join()
        return (yield from self._commit(result))

    def _commit(self, result: Any) -> Steps[Outcome]:
        try:
            yield from self._transaction.commit()
        except PyMongoError as exc:
            if self._transaction.has_ended:
                raise  # committed, but the client's stronger write concern was not confirmed
            is_permanent = self._transaction.is_permanent(exc)
            is_rejected = (
                type(exc) is OperationFailure
                and not classify(exc).is_infrastructure
                and not has_label(exc, UNKNOWN_COMMIT_LABEL)
            )
            if is_rejected:
                return Failed(exc)
            self.may_have_committed = True  # only the store knows
            is_final = is_permanent or classify(exc) is Fault.BACKPRESSURE
            return Unavailable(exc) if is_final else Retry(exc)
        return Committed(result)

    def _outcome_of_abort(self, raised: BaseException | None) -> Outcome:
        """Return the outcome of a doomed transaction; `raised` is the handler's exception."""
        reason = self._transaction.lifecycle.abort_reason
        if reason is None or reason.error is None:
            return Retry(AlreadyCompletedError())
        if reason.retry:
            return Retry(reason.error)
        if classify(reason.error).is_infrastructure:  # whatever the handler has made of it
            return Unavailable(reason.error)
        # A library may turn a refusal into an error that makes its caller drop the work.
        is_refusal = is_programs_fault(reason.error)
        if raised is not None and (raised is reason.error or not is_refusal):
            return Failed(raised)
        return Failed(reason.error, was_swallowed=True)

    def _is_completed_elsewhere(self) -> Steps[bool]:
        try:
            return (yield from self._completion.seems_complete())
        except AlreadyCompletedError:
            return True
        except PyMongoError, SafeRetryError:
            return False  # only a shortcut: saving the record decides


def _may_pass_for_success(exc: BaseException) -> bool:
    """Return whether an exception may be control flow, like `sys.exit` or Streamlit's `rerun`."""
    if isinstance(exc, Exception | CancelledError | KeyboardInterrupt):
        return False
    is_own = module_name_of(type(exc)).startswith("saferetry.")  # such as a test's simulated crash
    return not is_own


def _outcome_of_outage(exc: PyMongoError) -> Retry | Unavailable:
    """Return the outcome of an attempt in which one of saferetry's own operations has failed."""
    return Retry(exc) if classify(exc).is_retryable else Unavailable(exc)


class DivergingReplays:
    """Counts the attempts at one unit of work that a replay after a caught error has ended.

    If a handler reads something unrepeatable, such as `$sample`, and then catches a server error,
    the replay after that error never gets the same replies. Attempts that end in any other way are
    no evidence of that.
    """

    def __init__(self) -> None:
        self._count = 0

    def gives_up_after(self, error: BaseException) -> bool:
        """Count the cause of a rerun. If retrying is futile, explain that in a note on it."""
        if not isinstance(error, PyMongoError) or classify(error).is_infrastructure:
            return False
        self._count += 1
        if self._count < _MAX_DIVERGED_REPLAYS:
            return False
        error.add_note(
            "saferetry: this error aborted the transaction. On replay, what the handler had read "
            "before it was different each time: a random value, the server's time, or data that "
            "changes constantly. Read it after the statement that fails."
        )
        return True
