"""The commit of a handler's transaction, with the recovery that each kind of error needs.

Its write concern is majority, and the client's as well if that may be stronger.
"""

from functools import partial
from itertools import count

from pymongo.errors import NetworkTimeout, OperationFailure, PyMongoError
from pymongo.write_concern import WriteConcern

from saferetry._base import backoff, clock
from saferetry._base.deadline import bounded_sleep
from saferetry._base.error_codes import (
    UNKNOWN_COMMIT_LABEL,
    Code,
    classify,
    code_of,
    is_cache_overflow,
    is_unexplained_conflict,
)
from saferetry._base.steps import Sleep, Steps
from saferetry._base.tracebacks import clear_drivers_frames
from saferetry._client.driver.transaction import commit_again
from saferetry._client.driver.types import AnyClient, AnySession
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.replay.log import StatementLog
from saferetry._engine.transaction.sender import StatementSender

_COMMIT_NAMESPACE = "admin.$cmd"  # as the server logs it


class TransactionCommitter:
    """Commits one transaction."""

    def __init__(
        self, session: AnySession, sender: StatementSender, log: StatementLog, budget: RetryBudget
    ) -> None:
        self._session = session
        self._sender = sender
        self._log = log
        self._budget = budget
        self._has_created_collections = False
        self._pauses = 0

    def commit(self) -> Steps[None]:
        """Commit with majority write concern, retrying within the budget."""
        started = clock.monotonic()
        for attempt in count(1):
            has_all_locks = False  # a replay has to take them again
            try:
                yield from self._sender.prepare_commit()
                has_all_locks = True
                self._budget.contention.on_commit()
                yield self._session.commit_transaction
            except PyMongoError as exc:
                clear_drivers_frames(exc)
                self._budget.log.namespace = _COMMIT_NAMESPACE
                if self._needs_collections(exc):
                    self._sender.schedule_replay(exc)
                    yield from self._create_collections()
                    continue
                # No other writer can conflict with a transaction that has all its locks.
                if is_cache_overflow(exc) or (has_all_locks and is_unexplained_conflict(exc)):
                    self._budget.on_overflow()
                if not (classify(exc).is_retryable and self._budget.remaining):
                    raise
                if exc.has_error_label(UNKNOWN_COMMIT_LABEL):
                    if isinstance(exc, NetworkTimeout):  # it may be waiting for a lock
                        yield from self._sender.reap_if_blocked(started)
                    self._budget.log.on_retry(exc, attempt, started)
                    wait = bounded_sleep(backoff.TRANSACTION.after(attempt))
                    yield from self.pause(wait, exc)
                    continue  # only the commit may be repeated
                if not self._log.can_replay:
                    raise
                # If it did commit after all, the replay collides with its own record.
                self._sender.schedule_replay(exc)
                yield from self._sender.back_off(exc, attempt, started)
            else:
                self._sender.resume_paced_calls(attempt + self._pauses)
                return

    def pause(self, wait: Sleep, exc: PyMongoError) -> Steps[None]:
        """Wait before the commit is repeated, also if the driver repeats it under a timeout."""
        self._pauses += 1
        yield from self._sender.pause_before_commit(wait, exc, may_wait=self._pauses > 1)

    def wait_for_clients_write_concern(self) -> Steps[None]:
        """After the commit, wait for a write concern such as `w=3` that the client demands."""
        concern = additional_concern_for(self._session.client, self._budget.seconds)
        if concern is None:
            return
        try:
            while not (yield from commit_again(self._session, concern)):
                if not self._budget.remaining:
                    raise OperationFailure(
                        "the wait for replication was interrupted repeatedly",
                        Code.WRITE_CONCERN_TIMEOUT.value,
                    )
        except PyMongoError as exc:
            exc.add_note(
                "saferetry: the handler's writes are majority-committed, but the client's write "
                "concern was not confirmed. A repeated call returns the stored result."
            )
            raise

    def _needs_collections(self, exc: PyMongoError) -> bool:
        """Return whether a cross-shard transaction was rejected for creating a collection."""
        is_rejected = code_of(exc) == Code.OPERATION_NOT_SUPPORTED_IN_TRANSACTION
        return is_rejected and not self._has_created_collections

    def _create_collections(self) -> Steps[None]:
        """Create the written collections outside the transaction, unless they exist."""
        self._has_created_collections = True
        yield from self._sender.suspend()
        client = self._session.client
        for database, name in sorted(self._log.written_namespaces):
            try:
                yield partial(client.get_database(database).command, "create", name)
            except OperationFailure as exc:
                if exc.code != Code.NAMESPACE_EXISTS:
                    raise


def commit_concern_for(client: AnyClient, seconds: float) -> WriteConcern:
    """Return the majority write concern of the commit, which waits for at most this long."""
    journal = client.write_concern.document.get("j") or None
    return WriteConcern("majority", wtimeout=int(seconds * 1000) + 1, j=journal)


def additional_concern_for(client: AnyClient, seconds: float) -> WriteConcern | None:
    """Return the client's write concern if a majority may not satisfy it.

    A number of members or a custom mode can be weaker or stronger than a majority, depending on
    the replica set. The commit therefore waits for both.
    """
    options = client.write_concern.document
    if options.get("w", 1) in (0, 1, "majority"):
        return None
    wtimeout = options.get("wtimeout") or int(seconds * 1000) + 1
    return WriteConcern(options["w"], wtimeout=wtimeout, j=options.get("j"))
