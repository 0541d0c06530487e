"""`saferetry seek --forget-keys`: a rewind after which the messages' keys are free again.

There can be too many records for one transaction, and neither order of the two changes survives a
crash between them. After only the rewind, a worker would skip messages whose writes have been
undone. After only the deletion, it would apply their late duplicates. So there are three steps:

1. One transaction rewinds the partitions, and gives each a fence, at which workers refuse.
2. The records are deleted, a page at a time.
3. One transaction lifts the fences.

The fences hold the plan, so that the next command can finish it. Each page's transaction also
writes to its partition's fence. A command that another has overtaken therefore cannot delete the
records that workers have stored since.

A topic without keys has no records, and takes the same steps for `seek --undone`. Its partitions
are then rewound together, and an interrupted command can be told from a finished one.
"""

import hashlib
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import batched, groupby
from typing import Self

from pymongo import UpdateOne

from saferetry._base.steps import Steps
from saferetry._base.validation import require
from saferetry._client.driver.types import AnyClient, AnySession, Document, in_session
from saferetry._client.retry.retry_log import CallLabel
from saferetry._handlers.idempotency.balancer import require_safe_balancing
from saferetry._worker.consumer.admin.group import members_of
from saferetry._worker.consumer.admin.seek import Outcome, Position, set_offsets
from saferetry._worker.consumer.admin.transaction import Writes, write_atomically
from saferetry._worker.consumer.admin.used_keys import Counting, UsedKey, UsedKeys
from saferetry._worker.consumer.keys import ORIGIN_FIELD
from saferetry._worker.consumer.offsets.letter_state import records_of
from saferetry._worker.consumer.offsets.refusal import NO_KEYS, Fence
from saferetry._worker.consumer.offsets.store import offsets_collection
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.kafka.config import KafkaConfig
from saferetry.errors import SafeRetryError

_CODE_LENGTH = 8  # hexadecimal digits
_PAGE_LENGTH = 1_000  # records; with the longest keys, that is a quarter of a command's limit

_OFFSETS_HAVE_MOVED = (
    "nothing was changed: a worker or another command has moved the offsets since they were "
    "shown. Stop it, and begin again with --dry-run, because more writes may have to be undone"
)
_OVERTAKEN = (
    "another command has finished this repair or moved its offsets, so this one has stopped. Do "
    "not repeat it: `saferetry status` shows whether anything is left to do"
)


@dataclass(frozen=True, slots=True)
class Plan:
    """Which keys a repair forgets.

    Attributes:
        id: Tells its fences from those of any other repair.
        name: What the keys are stored under, or `NO_KEYS`.
        starts: The first offset whose key is forgotten, for some partitions of one topic.
        is_begun: Whether an earlier command has taken the first step.
    """

    id: str
    name: str
    starts: Mapping[Position, int]
    is_begun: bool = False

    @classmethod
    def new(cls, name: str, starts: Mapping[Position, int]) -> Self:
        """Plan a repair. A partition without a stored offset has used no key, and is left out.

        Raises:
            ConfigurationError: No partition is left, or an offset does not fit its log.
        """
        require(
            all(position.store.refusal is None for position in starts),
            "nothing was changed: the stored offsets do not fit this log. First run the seek that "
            "`saferetry status` prints",
        )
        used = {each: start for each, start in starts.items() if each.store.next_offset is not None}
        require(used, "nothing was changed: no offset is stored, so there is no key to forget")
        return cls(secrets.token_hex(8), name, used)

    @classmethod
    def stored_in(cls, positions: Iterable[Position]) -> Self | None:
        """Return the plan of an unfinished repair of these partitions, if there is one."""
        fences = {each: fence for each in positions if (fence := each.store.fence) is not None}
        if (first := next(iter(fences.values()), None)) is None:
            return None
        starts = {each: fence.start for each, fence in fences.items() if fence.id == first.id}
        return cls(first.id, first.name, starts, is_begun=True)

    @property
    def has_keys(self) -> bool:
        """Whether the topic has keys. Otherwise the repair only rewinds."""
        return self.name != NO_KEYS

    @property
    def targets(self) -> dict[Position, int]:
        """The new offsets. None moves forward, as a time would move a partition that lags."""
        return {
            position: min(start, position.store.loaded_position.offset)
            for position, start in self.starts.items()
        }

    def is_asked_by(self, starts: Mapping[Position, int]) -> bool:
        """Return whether a command with these starts repeats the one that has made this plan."""
        used = {each: start for each, start in starts.items() if each.store.next_offset is not None}
        return used == self.starts


class Repair:
    """Carries out a plan, or what is left of it.

    Args:
        client: The app's MongoDB client.
        database: The app's database.
        plan: What to do.
        kafka: The settings of the Kafka clients.
        counting: Shows the progress of each stage.
    """

    def __init__(
        self,
        client: AnyClient,
        database: str,
        plan: Plan,
        kafka: Mapping[str, object],
        counting: Counting,
    ) -> None:
        first = next(iter(plan.starts))
        self._client = client
        self._database = database
        self._plan = plan
        self._kafka = kafka
        self._counting = counting
        self._app, self._topic = first.store.app, first.store.topic
        self._run_steps = first.run_steps
        self._offsets = offsets_collection(client, database)
        self._records = first.store.records
        self._redrives = RedriveRecords(client, database, self._app)

    def check(self) -> None:
        """Refuse early, before the operator undoes anything.

        Raises:
            ConfigurationError: The balancer can keep half of a transaction, or workers are still
                adding to what has to be undone. Behind a fence they cannot.
        """
        self._run_steps(require_safe_balancing(self._client, self._database))
        require(
            self._plan.is_begun or self._topic not in members_of(self._app, self._kafka).topics,
            f"nothing was changed: the group {self._app!r} is consuming {self._topic!r}, so more "
            "messages may take effect. Stop its workers first. One that was killed counts until "
            "its session.timeout.ms has passed",
        )

    @contextmanager
    def find_keys(self) -> Iterator[UsedKeys]:
        """Provide the keys to forget, without changing anything."""
        config = KafkaConfig(self._app, self._kafka)
        with closing(UsedKeys(self._plan.name, self._plan.starts, self._redrives, config)) as keys:
            if self._plan.has_keys:
                keys.search(self._counting)
            yield keys

    def code(self, keys: Iterable[UsedKey] = ()) -> str:
        """Return a short text that changes if the messages to undo may have changed.

        It does not cover the listed keys, because some may expire while the operator undoes their
        messages, which does no harm. It covers the range, and each way in which a message in it
        can take effect or be rewound: a worker, another consumer, a redrive and a seek.
        """
        redrives = self._run_steps(self._count_redrives())
        partitions = [
            (
                str(position.store),
                target,
                position.store.next_offset,
                position.start,
                redrives.get(position.store.partition, 0),
                position.store.seeks,
            )
            for position, target in self._plan.targets.items()
        ]
        digest = hashlib.sha256(repr((self._app, self._plan.name, sorted(partitions))).encode())
        # An earlier seek may have left keys beyond the offset, where a target never lies.
        offsets = {each.store.partition: each.store.loaded_position for each in self._plan.starts}
        for key in keys:
            if key.origin.offset >= offsets[key.origin.partition].offset:
                digest.update(f" {key.origin}".encode())
        return digest.hexdigest()[:_CODE_LENGTH]

    def run(self, keys: UsedKeys) -> Outcome:
        """Take the three steps, or those that are left.

        Raises:
            SafeRetryError: Someone else has moved the offsets, or Kafka refuses the new ones.
            PyMongoError: MongoDB has failed, and the repair may be unfinished.
        """
        outcome = set_offsets(self._plan.targets, self._app, self._kafka, self._rewind)
        positions = {position.store.partition: position for position in self._plan.starts}
        with self._counting("Forgetting keys", keys.counts.found) as advance:
            for partition, of_partition in groupby(keys, lambda key: key.origin.partition):
                for page in batched(of_partition, _PAGE_LENGTH, strict=False):
                    self._commit(partial(self._delete, positions[partition], page))
                    advance(len(page))
        lifts = [position.store.lifting_of_fence(self._plan.id) for position in self._plan.starts]
        self._commit(partial(self._update_all, lifts, _OVERTAKEN))
        return outcome

    def _count_redrives(self) -> Steps[dict[int, int]]:
        """Return how many failed messages of each partition have taken effect after all."""
        is_redriven = {"at": {"$ne": None}, "discarded": {"$ne": True}}
        partition = {"$arrayElemAt": [{"$split": ["$_id.origin", "/"]}, 1]}
        pipeline: list[Document] = [
            {"$match": {**records_of(self._app, self._topic), **is_redriven}},
            {"$group": {"_id": partition, "count": {"$sum": 1}}},
        ]
        cursor = yield partial(self._redrives.collection.aggregate, pipeline)
        return {int(group["_id"]): group["count"] for group in (yield cursor.to_list)}

    def _rewind(self, targets: Mapping[Position, int]) -> set[Position]:
        plan = self._plan
        if not plan.is_begun:
            seeks = [
                position.store.fenced_seek(target, Fence(plan.id, plan.name, plan.starts[position]))
                for position, target in targets.items()
            ]
            self._commit(partial(self._update_all, seeks, _OFFSETS_HAVE_MOVED))
        return set(targets)

    def _delete(
        self, position: Position, keys: Sequence[UsedKey], session: AnySession
    ) -> Steps[None]:
        yield from self._update_all(
            [position.store.use_of_fence(self._plan.id)], _OVERTAKEN, session
        )
        owner = {"app": self._app, "handler": self._plan.name}
        query = {
            "_id": {"$in": [{**owner, "key": each.key} for each in keys]},
            # A key may have expired since it was found, and been used in another partition.
            ORIGIN_FIELD: {"$in": [str(each.origin) for each in keys]},
        }
        yield lambda: self._records.delete_many(query, **in_session(session))

    def _update_all(
        self, updates: list[UpdateOne], problem: str, session: AnySession
    ) -> Steps[None]:
        """Change offsets, and raise `problem` unless each of them is as expected."""
        result = yield lambda: self._offsets.bulk_write(updates, **in_session(session))
        if result.matched_count < len(updates):
            raise SafeRetryError(problem)

    def _commit(self, writes: Writes) -> None:
        label = CallLabel.of(self._app, "seek", self._plan.id)
        self._run_steps(write_atomically(self._client, label, writes))
