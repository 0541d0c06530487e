"""Reading and setting an app's offsets for `saferetry seek`, to reprocess or skip messages."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from saferetry._base import clock
from saferetry._base.steps import Steps
from saferetry._base.validation import require
from saferetry._client.driver.types import AnyClient, AnyCollection
from saferetry._worker.consumer.admin.group import Members, drops_metadata, members_of
from saferetry._worker.consumer.admin.reading import ask_patiently, read_partition
from saferetry._worker.consumer.offsets.assignment import is_foreign, is_own, tagged_offset
from saferetry._worker.consumer.offsets.choice import is_from_cluster
from saferetry._worker.consumer.offsets.store import (
    Document,
    OffsetStore,
    offsets_collection,
    progress_of,
)
from saferetry._worker.consumer.offsets.topic_offsets import TopicOffsets
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import REQUEST_TIMEOUT, ClusterInfo, describe_cluster
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.messages import offset_of
from saferetry._worker.runtime.blocking import StepRunner, step_runner_for
from saferetry.errors import SafeRetryError

_REMEDY_FOR_REFUSAL = (
    "Stop the group's consumers and wait for their session.timeout.ms. Before you start a worker, "
    "repeat the command"
)


@dataclass(frozen=True, slots=True)
class Position:
    """An app's position in one partition.

    Attributes:
        store: The offset stored in MongoDB.
        topic_offsets: Those of the whole topic, on any cluster.
        earliest: The earliest offset that Kafka still retains.
        end: The offset that the next produced message will get.
        committed: The consumer group's offset in Kafka, if it has one.
        run_steps: Runs the store's operations.
        elsewhere: The partition's offsets on other clusters.
        is_committed_foreign: Whether `committed` is from a tool or another kind of consumer.
        is_committed_own: Whether it is from saferetry, and not for a former topic of this name.
    """

    store: OffsetStore
    topic_offsets: TopicOffsets
    earliest: int
    end: int
    committed: int | None
    run_steps: StepRunner
    elsewhere: Sequence[Document] = field(default=(), compare=False)
    is_committed_foreign: bool = False
    is_committed_own: bool = False

    @property
    def next(self) -> int | None:
        """The first unprocessed offset, or None if the app has never consumed the partition."""
        stored = self.store.next_offset
        return self.committed if stored is None else stored

    @property
    def start(self) -> int | None:
        """The offset at which a worker would start. It follows a later one that is foreign."""
        if self.is_committed_foreign:
            return max(self.next or 0, self.committed or 0)
        return self.next

    @property
    def is_comparable(self) -> bool:
        """Whether `next` still divides this log into processed and unprocessed messages."""
        if self.store.next_offset is not None:
            return self.store.refusal is None
        return self.committed is not None and not self.elsewhere

    def resolve_target(self, start: str) -> int:
        """Resolve "earliest", "committed" or a number to an offset in this partition.

        Raises:
            ConfigurationError: `start` lies beyond the end of the log.
        """
        if start == "committed":
            if self.committed is not None:
                return self.committed
            # Without a committed offset, the position stays as it is.
            return self.earliest if self.next is None else self.next

        # The Tansu broker counts batches instead of messages, so its watermark can be too low.
        end = max(self.end, self.next or 0)
        offset = self.earliest if start == "earliest" else max(self.earliest, int(start))
        require(
            offset <= end,
            f"{self.store} ends at {end}: offset {offset} would skip future messages",
        )
        return offset


@dataclass(frozen=True, slots=True)
class Outcome:
    """What `set_offsets` has done.

    Attributes:
        moved: The positions that were set.
        commit_error: The name of the error with which Kafka has refused their new offsets, if so.
    """

    moved: set[Position]
    commit_error: str | None = None


def positions(
    client: AnyClient, database: str, app: str, topic: str, kafka: Mapping[str, object]
) -> Iterator[Position]:
    """Yield an app's position in each partition of a topic.

    Raises:
        SafeRetryError: The topic cannot be read.
    """
    run_steps = step_runner_for(client)
    consumer = clients.offsets_client(kafka, app)
    try:
        metadata = consumer.list_topics(topic, timeout=REQUEST_TIMEOUT).topics[topic]
        partitions = [TopicPartition(topic, number) for number in sorted(metadata.partitions)]
        require(partitions, f"there is no topic {topic!r} at {kafka.get('bootstrap.servers')}")
        collection = offsets_collection(client, database)
        cluster = describe_cluster(kafka, [topic])
        offsets = TopicOffsets(collection, app, topic, cluster)
        # Kafka is read first: an offset is always stored before it is committed.
        commits = _ask_about(partitions, consumer.committed)
        run_steps(offsets.load())
        foreign = run_steps(_offsets_elsewhere(collection, app, topic, cluster))
        for committed in commits:
            store = run_steps(offsets.open(committed.partition))
            watermarks = partial(consumer.get_watermark_offsets, committed, timeout=REQUEST_TIMEOUT)
            earliest, end = ask_patiently(watermarks)
            committed_offset = committed.offset if committed.offset >= 0 else None
            elsewhere = [each for each in foreign if each["_id"]["partition"] == store.partition]
            yield Position(
                store,
                offsets,
                earliest,
                end,
                committed_offset,
                run_steps,
                elsewhere,
                is_committed_foreign=is_foreign(committed, store),
                is_committed_own=is_own(committed, store),
            )
    except KafkaException as exc:
        raise SafeRetryError(f"Kafka: {exc.args[0].str()}") from exc
    finally:
        consumer.close()


def _offsets_elsewhere(
    collection: AnyCollection, app: str, topic: str, cluster: ClusterInfo
) -> Steps[list[Document]]:
    """Return the offsets on other clusters. Under the same topic ID, a log is still this one."""
    query = {**progress_of(app, topic), "next": {"$exists": True}}
    documents = yield lambda: collection.find(query).to_list()
    return [
        each
        for each in documents
        if not is_from_cluster(each, cluster.cluster_id)
        and each["_id"]["id"] != cluster.topics[topic].topic_id
    ]


def _ask_about(
    partitions: list[TopicPartition], look_up: Callable[..., list[TopicPartition]]
) -> list[TopicPartition]:
    """Return an answer for each partition. The error of one counts as that of the request."""
    return ask_patiently(lambda: _checked(look_up(partitions, timeout=REQUEST_TIMEOUT)))


def _checked(answers: list[TopicPartition]) -> list[TopicPartition]:
    """Return the answers, or raise the first error among them."""
    for answer in answers:
        if answer.error is not None:
            raise KafkaException(answer.error)
    return answers


def resolve_targets(
    selected: Sequence[Position], start: str | datetime, kafka: Mapping[str, object]
) -> dict[Position, int]:
    """Return each partition's new offset. For a time, it is that of the first message since then.

    Raises:
        ConfigurationError: `start` lies in the future, or beyond the end of a log.
        SafeRetryError: Kafka gives no answer.
    """
    if start == "latest":
        return {position: _true_end(position, kafka) for position in selected}
    if isinstance(start, str):
        return {position: position.resolve_target(start) for position in selected}
    require(
        start.timestamp() <= clock.since_epoch(),
        f"{start.isoformat()} is in the future: a time without a zone is taken as UTC",
    )
    milliseconds = max(0, round(start.timestamp() * 1000))  # negative ones have special meanings
    by_number = {position.store.partition: position for position in selected}
    store = selected[0].store
    query = [TopicPartition(store.topic, number, milliseconds) for number in by_number]
    targets = {}
    try:
        with closing(clients.offsets_client(kafka, store.app)) as consumer:
            for answer in _ask_about(query, consumer.offsets_for_times):
                position = by_number[answer.partition]
                is_found = answer.offset >= 0
                targets[position] = answer.offset if is_found else _true_end(position, kafka)
    except KafkaException as exc:
        raise SafeRetryError(f"Kafka gave no offsets for that time: {exc.args[0].str()}") from exc
    return targets


def _true_end(position: Position, kafka: Mapping[str, object]) -> int:
    """Return the end of a log. If it is below the stored offset, the log may have been truncated.

    Or the broker is Tansu, and moving back to its watermark would process messages twice.
    """
    end = position.end
    if end < (position.next or 0):
        store = position.store
        config = KafkaConfig(store.app, kafka)
        for message in read_partition(config, store, position.end):
            end = offset_of(message) + 1
    return end


def set_offsets(
    targets: Mapping[Position, int],
    app: str,
    kafka: Mapping[str, object],
    store_offsets: Callable[[Mapping[Position, int]], set[Position]] | None = None,
) -> Outcome:
    """Set an app's stored offsets, and commit them to Kafka.

    A move that was planned forward never goes back. A running consumer may have passed its target
    in the meantime, and would then process messages twice.

    A worker that starts follows a later offset that someone else has committed to Kafka, so the
    commit must replace such an offset. Otherwise it may fail, as it does while a worker is running,
    which then commits for itself.

    Args:
        targets: The new offsets.
        app: The app's name.
        kafka: The settings of the Kafka clients.
        store_offsets: Another way to store them, which returns the positions that it has set.

    Raises:
        SafeRetryError: Kafka keeps an offset that would undo the move, or the group consists of
            plain consumers, whose next commit would undo a rewind.
    """
    members = members_of(app, kafka)
    is_rewind = any(
        target < (position.start or 0) and position.store.topic in members.topics
        for position, target in targets.items()
    )
    if members.foreign_strategy and is_rewind:
        raise SafeRetryError(
            f"nothing was changed: the members of the group {app!r} use the assignment strategy "
            f"{members.foreign_strategy!r}, so they are not saferetry's workers, and their next "
            f"commit would undo the move. {_REMEDY_FOR_REFUSAL}"
        )

    with closing(clients.offsets_client(kafka, app)) as consumer:
        try:
            contested = ask_patiently(
                partial(_check_replaceable, consumer, targets, members, kafka)
            )
        except KafkaException as exc:
            raise SafeRetryError(
                f"nothing was changed: Kafka does not let this command set the offsets of the "
                f"group {app!r} ({exc.args[0].name()}), and a worker would follow any later one "
                f"that another consumer or a tool has committed. {_REMEDY_FOR_REFUSAL}"
            ) from exc

        moved = (store_offsets or _store_offsets)(targets)
        commits = [tagged_offset(position.store, targets[position]) for position in moved]
        try:
            if commits:
                _checked(consumer.commit(offsets=commits, asynchronous=False))
        except KafkaException as exc:
            if at_risk := sorted(str(position.store) for position in moved & contested):
                raise SafeRetryError(
                    f"the new offsets are stored, but Kafka has not taken them "
                    f"({exc.args[0].name()}), so a worker would follow the group's later offset "
                    f"of {', '.join(at_risk)}. {_REMEDY_FOR_REFUSAL} for those partitions"
                ) from exc
            return Outcome(moved, exc.args[0].name())
    return Outcome(moved)


def _check_replaceable(
    consumer: Consumer,
    targets: Mapping[Position, int],
    members: Members,
    kafka: Mapping[str, object],
) -> set[Position]:
    """Return the positions whose foreign offset in Kafka lies beyond their target.

    If the broker stores no metadata, a worker's own offsets look foreign, and it follows none.

    Raises:
        KafkaException: Those offsets are unknown, or Kafka refuses to have them committed again.
    """
    by_partition = {
        TopicPartition(each.store.topic, each.store.partition): each for each in targets
    }
    contested = {}
    for committed in _checked(consumer.committed(list(by_partition), timeout=REQUEST_TIMEOUT)):
        position = by_partition[committed]
        if committed.offset > targets[position] and is_foreign(committed, position.store):
            contested[position] = committed
    commits = list(contested.values())
    try:
        if commits:
            _checked(consumer.commit(offsets=commits, asynchronous=False))
    except KafkaException as exc:
        # The probe leaves a group behind. Only Tansu needs it, which has members but lists none.
        has_members = exc.args[0].code() == KafkaError.UNKNOWN_MEMBER_ID
        if has_members and not members.are_listed and drops_metadata(commits[0], kafka):
            return set()
        raise
    return set(contested)


def _store_offsets(targets: Mapping[Position, int]) -> set[Position]:
    """Store the offsets in MongoDB, and return the positions that were set."""
    for offsets, run_steps in {each.topic_offsets: each.run_steps for each in targets}.items():
        run_steps(offsets.leave_other_clusters())

    moved = set()
    for position, offset in targets.items():
        store = position.store
        if store.next_offset is None or offset < store.next_offset:
            position.run_steps(store.overwrite(offset))
            moved.add(position)
        elif position.run_steps(store.move_forward(offset)):
            moved.add(position)
    return moved
