"""Reading and creating the stored offsets of many partitions at once."""

import math
from collections import defaultdict
from collections.abc import Mapping

from pymongo import UpdateOne

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyCollection
from saferetry._worker.consumer.offsets.choice import choose_offset, is_from_cluster, was_left
from saferetry._worker.consumer.offsets.refusal import Refusal
from saferetry._worker.consumer.offsets.store import (
    UNKNOWN_TOPIC_IDS,
    Document,
    OffsetStore,
    progress_of,
)
from saferetry._worker.kafka.cluster import ClusterInfo


class TopicOffsets:
    """All offsets that an app has stored under one topic name, whatever the topic's ID.

    An app consumes a topic on one Kafka cluster at a time. Another cluster may hold copies of the
    same messages, so an offset on this one makes all offsets on the others unusable.
    """

    def __init__(
        self, collection: AnyCollection, app: str, topic: str, cluster: ClusterInfo
    ) -> None:
        self._collection = collection
        self._app = app
        self._topic = topic
        self._cluster_id = cluster.cluster_id
        self._info = cluster.topics[topic]
        self._documents: dict[int, dict[str, Document]] = {}  # by partition and topic ID
        self._other_cluster: str | None = None
        self._initial_count = self._info.partition_count

    def load(self) -> Steps[None]:
        """Read the offsets, with one query."""
        query = {**progress_of(self._app, self._topic), "_id.partition": {"$gte": 0}}
        documents = yield lambda: self._collection.find(query).to_list()
        self._documents = defaultdict(dict)
        for document in documents:
            topic_id = document["_id"]["id"]
            self._documents[document["_id"]["partition"]][topic_id] = document
            if not is_from_cluster(document, self._cluster_id):
                self._other_cluster = document["cluster"]
            count = document.get("partitions", 0) if topic_id == self._info.topic_id else 0
            self._initial_count = min(self._initial_count, count)

    def former_cluster(self, partition: int) -> str | None:
        """Return another cluster on which the app may have consumed a partition's messages.

        That cannot be so if the partition was added, or the topic recreated, after the app had got
        its first offset on this cluster, and the app has not left it since.
        """
        counts = [
            document.get("partitions", math.inf) if topic_id == self._info.topic_id else 0
            for documents in self._documents.values()
            for topic_id, document in documents.items()
            if document.get("cluster") == self._cluster_id and not was_left(document)
        ]
        return self._other_cluster if partition < min(counts, default=math.inf) else None

    def was_added(self, partition: int) -> bool:
        """Return whether a partition has been added or recreated since the app's first start."""
        return partition >= self._initial_count

    def predates(self, partition: int) -> bool:
        """Return whether the offsets prove that they were first stored without this partition."""
        counts = [
            document.get("partitions", math.inf) if topic_id == self._info.topic_id else 0
            for documents in self._documents.values()
            for topic_id, document in documents.items()
            if topic_id not in UNKNOWN_TOPIC_IDS or topic_id == self._info.topic_id
        ]
        return bool(counts) and partition >= max(counts)

    def open(self, partition: int) -> Steps[OffsetStore]:
        """Return a partition's loaded store. An unknown topic ID is never taken for a new one.

        Raises:
            AmbiguousOffsetError: The broker reports no ID, and several offsets could count.
        """
        document = self.chosen(partition)
        store = self._new_store(partition, document)
        if document is not None and document["_id"]["id"] != store.topic_id:
            yield from store.adopt(document["_id"]["id"])
        elif document is not None:
            store.read(document)
        return store

    def peek(self, partition: int) -> OffsetStore:
        """Return what `open` would, without writing anything. The store must only be read."""
        document = self.chosen(partition)
        store = self._new_store(partition, document)
        if document is None:
            return store
        is_half_adopted = "final" in document and document["_id"]["id"] != store.topic_id
        store.read({**document, "next": document["final"]} if is_half_adopted else document)
        return store

    def chosen(self, partition: int) -> Document | None:
        """Return the document of the offset that counts for a partition, if it has one."""
        documents = self._documents[partition].values()
        return choose_offset(documents, cluster_id=self._cluster_id, topic_id=self._info.topic_id)

    @property
    def other_clusters(self) -> set[str]:
        """The clusters on which `leave_other_clusters` would stop the app."""
        return {document["cluster"] for document in self._usable_elsewhere()}

    def leave_other_clusters(self) -> Steps[None]:
        """Refuse the offsets on other clusters. It must precede a new offset on this one."""
        update = {"$set": {"refused": Refusal(moved_to=self._cluster_id).as_document()}}
        requests = [UpdateOne({"_id": each["_id"]}, update) for each in self._usable_elsewhere()]
        if requests:
            yield lambda: self._collection.bulk_write(requests, ordered=False)

    def create(self, starts: Mapping[OffsetStore, int]) -> Steps[None]:
        """Store first offsets, and reload the stores: another consumer may have been faster."""
        if not starts:
            return
        yield from self.leave_other_clusters()
        requests = [store.creation(offset) for store, offset in starts.items()]
        yield lambda: self._collection.bulk_write(requests, ordered=False)
        yield from self.load()
        for store in starts:
            store.read(self._documents[store.partition].get(store.topic_id, {}))

    def _new_store(self, partition: int, chosen: Document | None) -> OffsetStore:
        topic_id = self._info.topic_id
        if topic_id in UNKNOWN_TOPIC_IDS and chosen is not None:
            topic_id = chosen["_id"]["id"]
        store = OffsetStore(
            self._collection, self._cluster_id, self._app, self._topic, topic_id, partition
        )
        store.partition_count = self._info.partition_count
        other_ids = self._documents[partition].keys() - {topic_id, *UNKNOWN_TOPIC_IDS}
        store.was_recreated = bool(other_ids)
        return store

    def _usable_elsewhere(self) -> list[Document]:
        # Under the same topic ID, it is this log, and only the cluster's ID has changed.
        return [
            document
            for documents in self._documents.values()
            for topic_id, document in documents.items()
            if not is_from_cluster(document, self._cluster_id)
            and topic_id != self._info.topic_id
            and not was_left(document)
        ]
