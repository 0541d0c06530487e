"""What `saferetry seek` can find out about an app's consumer group without joining it."""

from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass

from confluent_kafka import ConsumerGroupType, KafkaException, TopicPartition

from saferetry._worker.consumer.admin.reading import ask_patiently
from saferetry._worker.consumer.offsets.assignment import keeps_metadata
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import Cluster
from saferetry.errors import SafeRetryError

_PROBE_GROUP = "saferetry-probe"


@dataclass(frozen=True, slots=True)
class Members:
    """What Kafka says about a group's members.

    Attributes:
        are_listed: Whether it names any.
        foreign_strategy: Their assignment strategy, if no worker can share a group with them.
        topics: The topics of their assignments.
    """

    are_listed: bool = False
    foreign_strategy: str = ""
    topics: frozenset[str] = frozenset()


def members_of(app: str, kafka: Mapping[str, object]) -> Members:
    """Describe the members of an app's group. Without an answer, nothing is known of them."""
    try:
        with closing(Cluster(kafka, ())) as cluster:
            group = cluster.describe_group(app)
    except SafeRetryError:
        return Members()
    if not group.members:
        return Members()
    # The lack of a worker's presence note proves nothing: it may be starting, or stopping.
    is_foreign = (
        group.type == ConsumerGroupType.CLASSIC and group.partition_assignor != "cooperative-sticky"
    )
    assigned = (each for member in group.members for each in member.assignment.topic_partitions)
    return Members(
        are_listed=True,
        foreign_strategy=group.partition_assignor if is_foreign else "",
        topics=frozenset(partition.topic for partition in assigned),
    )


def drops_metadata(committed: TopicPartition, kafka: Mapping[str, object]) -> bool:
    """Return whether the broker provably stores an offset without its metadata, as Tansu does.

    This commits the offset for another group, which has no members.
    """
    try:
        with closing(clients.offsets_client(kafka, _PROBE_GROUP)) as consumer:
            return ask_patiently(lambda: keeps_metadata(consumer, committed)) is False
    except KafkaException:
        return False
