"""Marking failed messages as redriven, in the transaction that holds their writes."""

from collections.abc import Sequence

from confluent_kafka import Message
from pymongo import UpdateOne

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyCollection, AnySession, in_session
from saferetry._engine.attempt.model import (
    AlreadyCompletedError,
    Committed,
    Completion,
    Failed,
    Outcome,
)
from saferetry._engine.transaction.durability import linearizable
from saferetry._worker.consumer.processing.batch import MessageBatch
from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry._worker.consumer.processing.redrive_record import RedriveRecord, RedriveRecords
from saferetry.errors import KeyReusedError

_KEY_IS_USED = (
    "the corrected value has an idempotency key that is already used, so the handler did not get "
    "it. Check the key in the file. If it is right, that work is done: discard the message"
)


class RedriveMarks(Completion):
    """Lets each message of a batch take effect once, although the stored offset has passed it.

    A transaction commits only if all the messages that it has delivered were still unmarked.

    Args:
        redrives: The app's records.
        batch: Delivers the messages.
        records: The messages' stored records, all different and in the order of the batch.
        correction: The hash of the value that the batch's only message has in place of its own.
    """

    def __init__(
        self,
        redrives: RedriveRecords,
        batch: MessageBatch,
        records: Sequence[RedriveRecord],
        correction: str | None = None,
    ) -> None:
        self._collection = redrives.collection
        self._batch = batch
        self._records = records
        self._correction = correction

    @property
    def delivered(self) -> Sequence[RedriveRecord]:
        """The messages of the latest attempt. A slow one ends before the last of the batch."""
        deliveries = self._batch.deliveries[: self._batch.current_index + 1]
        return self._records[: sum(len(delivery.messages) for delivery in deliveries)]

    def execute(self, executor: BatchExecutor) -> Outcome:
        """Run the batch. If it is committed, the `delivered` messages are durably marked.

        A corrected value whose key is used fails, because the mark would claim that it took effect.

        Raises:
            AlreadyCompletedError: One of the messages has been redriven or discarded, possibly by
                an attempt of this batch whose reply was lost. Their states tell what is left.
        """
        outcome = executor.execute(self._batch, self)
        if isinstance(outcome, Committed) and outcome.result is None:
            if self._correction is not None and self._batch.skipped_count:
                # Another redrive of this very message may have used the key.
                executor.run_steps(self.find())
                return Failed(KeyReusedError(_KEY_IS_USED))
            executor.run_steps(self.save(None, None))
        return outcome

    def find(self, session: AnySession | None = None) -> Steps[None]:
        """Raise `AlreadyCompletedError` if any of the messages is marked."""
        yield from self._check_unmarked(self._collection, session)

    def find_linearizable(self) -> Steps[None]:
        """Like `find`, but wait for a commit that is under way.

        MongoDB promises that only for a single document, and only a single message is ever blamed.
        """
        yield from self._check_unmarked(linearizable(self._collection), None)

    def save(self, _result: object, session: AnySession | None, /) -> Steps[None]:
        """Mark the delivered messages, or raise `AlreadyCompletedError` if one of them is."""
        mark: dict[str, object] = {"$currentDate": {"at": True}}
        if self._correction is not None:
            mark["$set"] = {"corrected": self._correction}
        # Unlike `update_many`, these are retryable outside a transaction.
        marks = [UpdateOne({"_id": each.id, "at": None}, mark) for each in self.delivered]
        result = yield lambda: self._collection.bulk_write(marks, **in_session(session))
        if result.matched_count < len(marks):
            raise AlreadyCompletedError

    def _check_unmarked(self, collection: AnyCollection, session: AnySession | None) -> Steps[None]:
        query = {"_id": {"$in": [each.id for each in self._records]}, "at": {"$ne": None}}
        # The index that begins with `at` would lead through all messages that were ever redriven.
        if (yield lambda: collection.find_one(query, hint="_id_", session=session)) is not None:
            raise AlreadyCompletedError


def execute_once(
    redrives: RedriveRecords, message: Message, executor: BatchExecutor, batch: MessageBatch
) -> Outcome:
    """Run the batch of one message. One that has taken effect already counts as committed."""
    record = redrives.of(message)
    marks = RedriveMarks(redrives, batch, [record])
    executor.run_steps(redrives.create([record]))
    executor.run_steps(record.reopen())
    try:
        executor.run_steps(marks.find())
        return marks.execute(executor)
    except AlreadyCompletedError:
        return Committed(None)
