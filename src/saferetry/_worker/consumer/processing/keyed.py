"""Commits the idempotency records of a batch's messages together with its offset.

What makes a key take effect once is the unique `_id` of its record: of two workers whose lookups
have both missed it, only one can commit.
"""

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnySession, Document
from saferetry._engine.attempt.model import AlreadyCompletedError, Completion
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.durability import majority_wait
from saferetry._worker.consumer.processing.batch_keys import BatchKeys


class KeyedStore(Completion):
    """Adds the idempotency records of one batch to the store of its offset or its redrive.

    Args:
        keys: The batch's keys, which must be screened before each attempt.
        inner: Where the batch is marked as complete.
        keep_days: The handler's option.
    """

    def __init__(self, keys: BatchKeys, inner: Completion, keep_days: float | None) -> None:
        self._keys = keys
        self._records = keys.records
        self._inner = inner
        self._keep_days = keep_days
        self._has_lost_race = False

    def find(self, session: AnySession | None = None) -> Steps[Document | None]:
        """Return the winner's records after a lost race, by key, or raise as the inner store does.

        It waits until those records are durable. Otherwise the next lookup could miss them again,
        and the handler would run in vain for as long as they lag.
        """
        yield from self._inner.find(session)
        if not self._has_lost_race or session is not None:
            return None
        with majority_wait(self._records.client):
            return (yield from self._look_up_free_keys())

    def seems_complete(self) -> Steps[bool]:
        """Ask the inner store. A duplicate that has overtaken the batch shows in `save`."""
        return (yield from self._inner.seems_complete())

    def find_linearizable(self) -> Steps[Document | None]:
        """Return the records that are newer than the lookup, by key, or raise as the inner store.

        A handler may have failed only because it met the writes of a duplicate elsewhere.
        """
        yield from self._inner.find_linearizable()
        return (yield from self._look_up_free_keys())

    def save(self, result: object, session: AnySession, /) -> Steps[None]:
        """Mark the batch as complete, and insert the records of the messages that it commits.

        Raises:
            AlreadyCompletedError: A duplicate elsewhere has used one of the keys meanwhile.
        """
        yield from self._inner.save(result, session)
        try:
            yield from self._records.insert_many(self._keys.new_records(), self._keep_days, session)
        except AlreadyCompletedError:
            self._has_lost_race = True
            raise

    def add_follow_up(self, transaction: Transaction, /) -> None:
        """Have the records' TTL index checked."""
        self._records.add_follow_up(transaction)

    def _look_up_free_keys(self) -> Steps[Document | None]:
        self._has_lost_race = False
        return (yield from self._keys.look_up_free())
