"""Which of a partition's stored offsets counts.

A partition has an offset for each topic ID under which it was consumed. There are several after
its topic was recreated, after a move to another cluster, and after an upgrade gave the topic an ID.
"""

from collections.abc import Iterable

from saferetry._worker.consumer.offsets.store import UNKNOWN_TOPIC_IDS, Document
from saferetry.errors import SafeRetryError


class AmbiguousOffsetError(SafeRetryError):
    """Several offsets could be a partition's, and no topic ID tells them apart."""


def choose_offset(
    documents: Iterable[Document], *, cluster_id: str = "", topic_id: str | None = None
) -> Document | None:
    """Return the document of the offset at which a consumer starts, or None if there is none.

    Args:
        documents: All offsets that an app has stored for one topic name and partition.
        cluster_id: The Kafka cluster's ID, or "" if it is unknown.
        topic_id: What the broker reports as the topic's ID, or None if Kafka has not been asked.

    Raises:
        AmbiguousOffsetError: The topic's ID is unknown, and several offsets could be the right one.
    """
    by_id = {document["_id"]["id"]: document for document in documents}
    local = {key for key, each in by_id.items() if is_from_cluster(each, cluster_id)}
    if topic_id is None:
        local = {key for key in local if not was_left(by_id[key])} or local
    # An offset without a topic ID has been taken over by the first that has one.
    candidates = local - UNKNOWN_TOPIC_IDS or local

    if topic_id is not None and topic_id not in UNKNOWN_TOPIC_IDS:
        if topic_id not in by_id and candidates and candidates <= UNKNOWN_TOPIC_IDS:
            return by_id[max(candidates)]
        return by_id.get(topic_id)
    if len(candidates) > 1:
        names = by_id[min(candidates)]["_id"]
        raise AmbiguousOffsetError(
            f"the broker reports no ID for {names['topic']!r}, and {names['app']} has offsets for "
            "several topics of that name: delete the old ones from saferetry_progress. Keeping "
            "the wrong one skips or repeats messages"
        )
    return by_id[candidates.pop()] if candidates else by_id.get(topic_id)


def is_from_cluster(document: Document, cluster_id: str) -> bool:
    """Return whether an offset was stored on this cluster, or nothing says otherwise."""
    return not cluster_id or document.get("cluster", "") in ("", cluster_id)


def was_left(document: Document) -> bool:
    """Return whether the app has moved on from an offset's cluster."""
    return "moved_to" in document.get("refused", {})
