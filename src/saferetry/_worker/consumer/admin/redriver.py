"""Giving one topic's dead letters to its handler, in the batches that the topic allows."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from saferetry._base.error_codes import classify
from saferetry._engine.attempt.model import (
    AlreadyCompletedError,
    Committed,
    Failed,
    Retry,
    Unavailable,
)
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._worker.consumer.admin.digests import hash_of_value
from saferetry._worker.consumer.offsets.letter_state import RedriveState
from saferetry._worker.consumer.offsets.store import offsets_collection
from saferetry._worker.consumer.offsets.streak import FailureStreak
from saferetry._worker.consumer.processing.batch import MessageBatch
from saferetry._worker.consumer.processing.batch_size import BatchSize, has_overflowed
from saferetry._worker.consumer.processing.dead_letters import StoredDeadLetter
from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry._worker.consumer.processing.failures import report_failure
from saferetry._worker.consumer.processing.redrive_marks import RedriveMarks
from saferetry._worker.consumer.processing.redrive_record import RedriveRecord, RedriveRecords
from saferetry.errors import SafeRetryError

_REDRIVABLE = (RedriveState.WAITING, RedriveState.UNVERIFIED)


@dataclass(frozen=True, slots=True)
class Entry:
    """A failed message, however many letters it has, with its record and its state.

    `corrected` is the hash of the value that has taken effect in place of the message's own.
    """

    letter: StoredDeadLetter
    record: RedriveRecord
    state: RedriveState
    corrected: str | None = None

    def has_taken_effect_with(self, value: bytes) -> bool:
        """Return whether the message was redriven, and its handler got exactly this value."""
        if self.corrected is not None:
            return self.corrected == hash_of_value(value)
        return self.state is RedriveState.REDRIVEN and self.letter.message.value() == value


OnError = Callable[[Entry, BaseException], None]
OnBatch = Callable[[Sequence[Entry]], None]


class TopicRedriver:
    """Redrives the messages of one topic.

    The first batch has one message, and each success doubles the size. A message that kills the
    process therefore holds up fewer of those before it with each repetition, and finally none.

    Args:
        executor: Runs the topic's handler.
        redrives: The app's records.
        on_error: Gets the exception of each message that has not taken effect.
        on_batch: Gets the messages of each batch, before it runs.
        correction: The hash of the value that the one message to redrive has in place of its own.
    """

    def __init__(
        self,
        executor: BatchExecutor,
        redrives: RedriveRecords,
        on_error: OnError | None,
        on_batch: OnBatch | None,
        correction: str | None = None,
    ) -> None:
        self._executor = executor
        self._topic = executor.topic
        self._redrives = redrives
        offsets = offsets_collection(executor.client, redrives.collection.database.name)
        self._streak = FailureStreak(offsets, executor.app, self._topic.name)
        self._on_error = on_error
        self._on_batch = on_batch
        self._correction = correction
        # Without a transaction, splitting a failed list would repeat the other messages' writes.
        self._size = BatchSize(self._topic.max_batch_size if self._topic.uses_transaction else 1)
        self._size.messages = 1

    def redrive(self, entries: Sequence[Entry]) -> Iterator[bool]:
        """Give each message to the handler, and yield whether it has now taken effect.

        A message that has been discarded or rewound since it was found is left out.

        Raises:
            SafeRetryError: The infrastructure has failed, or the program is at fault.
        """
        for remaining in self._queues_of(entries):
            while remaining:
                candidates = self._next_batch(remaining)
                records = [entry.record for entry in candidates]
                states = self._executor.run_steps(self._redrives.states(records))
                due = [
                    entry
                    for entry, state in zip(candidates, states, strict=True)
                    if state is entry.state and state in _REDRIVABLE
                ]
                yield from [True] * states.count(RedriveState.REDRIVEN)
                results = self._run(due) if due else []
                yield from results
                remaining[: len(candidates)] = due[len(results) :]

    def _queues_of(self, entries: Sequence[Entry]) -> list[list[Entry]]:
        """Separate the partitions if the handler gets lists, which never mix them."""
        if not self._topic.takes_list:
            return [list(entries)]
        by_partition: dict[tuple[str, int], list[Entry]] = {}
        for entry in entries:
            by_partition.setdefault(entry.record.partition, []).append(entry)
        return list(by_partition.values())

    def _next_batch(self, entries: list[Entry]) -> list[Entry]:
        """Return the first messages: each only once, and in a list with ascending offsets."""
        batch: list[Entry] = []
        digests = set()
        for entry in entries[: self._size.messages]:
            goes_back = bool(batch) and entry.record.offset <= batch[-1].record.offset
            if entry.record.digest in digests or (goes_back and self._topic.takes_list):
                break
            batch.append(entry)
            digests.add(entry.record.digest)
        return batch

    def _run(self, entries: list[Entry]) -> list[bool]:
        """Run a batch, and return the results of its first messages. The others are undecided."""
        if self._on_batch is not None:
            self._on_batch(entries)
        # Ahead of the transaction, which cannot always create the collection.
        if unproven := [each.record for each in entries if each.state is not RedriveState.WAITING]:
            self._executor.run_steps(self._redrives.create(unproven))
        batch = self._executor.handler_batch([entry.letter.message for entry in entries])
        records = [entry.record for entry in entries]
        marks = RedriveMarks(self._redrives, batch, records, self._correction)
        try:
            outcome = marks.execute(self._executor)
        except AlreadyCompletedError:
            return []
        if isinstance(outcome, Committed):
            count = len(marks.delivered)
            # A batch that ran out of time shows how many messages are worth reading and decoding.
            self._size.grow_from(count if count < len(entries) else self._size.messages)
            if batch.suspect is not None:
                self._size.messages = 1  # that message has been undone, and must now run by itself
            # The handler works again, and its earlier failures must not stop the repaired release.
            if batch.applied_count:  # a skipped duplicate does not show that
                self._executor.run_steps(self._streak.reset())
            return [True] * count
        is_overloaded = classify(outcome.error).is_overload and decide(outcome) is not Verdict.FAIL
        if len(entries) > 1 and not is_overloaded:
            if has_overflowed(outcome):
                self._size.shrink_after(batch, outcome)
            else:
                self._size.messages = self._size_after(batch, len(entries), outcome)
            return []
        self._report(entries[0], outcome)
        return [False]

    def _size_after(
        self, batch: MessageBatch, length: int, outcome: Retry | Unavailable | Failed
    ) -> int:
        """Return a size that isolates the failing message, since only a single one is blamed."""
        if decide(outcome) is not Verdict.FAIL:
            return 1  # each smaller batch might wait as long for the same cause
        half = length // 2
        return half if self._topic.takes_list else max(1, min(batch.current_index, half))

    def _report(self, entry: Entry, outcome: Retry | Unavailable | Failed) -> None:
        """Report that a message has failed again, or raise if it is not at fault."""
        error = outcome.error
        if self._on_error is not None:
            self._on_error(entry, error)
        if decide(outcome) is not Verdict.FAIL:
            raise SafeRetryError(
                f"the redrive has stopped at {entry.record.origin}, which is not at fault "
                f"({type(error).__name__}: {error}). Fix the cause and repeat the command"
            ) from error
        report_failure(self._executor, entry.letter.message, error)
