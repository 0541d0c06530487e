"""Stops the running records of partitions that a consumer has lost."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from saferetry._compat.kafka.messages import Partition
from saferetry._compat.records import partition_losses


def as_pairs(partitions: Iterable[Any]) -> list[Partition]:
    """Convert any library's `TopicPartition`s."""
    return [each if type(each) is tuple else (each.topic, each.partition) for each in partitions]


def partitions_lost(partitions: Iterable[Any], group: str = "") -> None:
    """Make the further writes and the commits of these partitions' running records fail."""
    partition_losses.update((topic, number, group) for topic, number in as_pairs(partitions))


async def apartitions_lost(partitions: Iterable[Any], group: str = "") -> None:
    """Do the same as `partitions_lost`."""
    partitions_lost(partitions, group)
