"""The corpus's access to the servers that the test has started."""

import os
import time
import uuid
from multiprocessing.managers import BaseManager

import pymongo
from confluent_kafka import IsolationLevel, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

PATIENCE = 300  # seconds to wait for something that must happen


class Proxies(BaseManager):
    """Lets the corpus control the test's proxies, so that each release meets the same faults."""


Proxies.register("start")


class Servers:
    """MongoDB and Kafka. They serve both sides at once, so every name must be unique.

    Attributes:
        plain: A plain PyMongo client, which prepares and inspects the data.
        kafka: The settings of a Kafka client.
    """

    def __init__(self):
        self._port = int(os.environ["COMPARISON_MONGOD_PORT"])
        self.plain = pymongo.MongoClient("127.0.0.1", self._port, directConnection=True)
        self.kafka = {"bootstrap.servers": os.environ["COMPARISON_KAFKA"], "log_level": 0}
        self.admin = AdminClient(self.kafka)

    def new_database(self):
        return self.plain[unique_name()]

    def uri(self, database, proxy=None):
        port = self._port if proxy is None else proxy.listens_on()
        return f"mongodb://127.0.0.1:{port}/{database.name}?directConnection=true"

    def new_proxy(self):
        """Return a proxy to MongoDB, which has the method `arm` of `tests.support.Proxy`."""
        address = ("127.0.0.1", int(os.environ["COMPARISON_PROXIES_PORT"]))
        proxies = Proxies(address, os.environ["COMPARISON_PROXIES_KEY"].encode())
        proxies.connect()
        return proxies.start()

    def new_topics(self, count, partitions=1):
        """Create topics, and return their names once they can be used."""
        names = [unique_name() for _ in range(count)]
        topics = [NewTopic(name, partitions, 1) for name in names]
        for creation in self.admin.create_topics(topics, request_timeout=PATIENCE).values():
            creation.result()
        assert wait_for(lambda: self._have_leaders(names, partitions))
        return names

    def _have_leaders(self, topics, partitions):
        for topic in topics:  # this also refreshes the client's cached metadata
            if len(self.admin.list_topics(topic, PATIENCE).topics[topic].partitions) < partitions:
                return False
        places = [TopicPartition(topic, index) for topic in topics for index in range(partitions)]
        answers = self.admin.list_offsets(dict.fromkeys(places, OffsetSpec.latest()))
        return not any(answer.exception() for answer in answers.values())

    def is_stable(self, topic, partitions):
        """Return whether no transaction is open in a topic, and each marker has been written."""
        places = [TopicPartition(topic, index) for index in range(partitions)]
        request = dict.fromkeys(places, OffsetSpec.latest())

        def ends(isolation):
            answers = self.admin.list_offsets(request, isolation_level=isolation)
            return [answers[place].result().offset for place in places]

        return ends(IsolationLevel.READ_COMMITTED) == ends(IsolationLevel.READ_UNCOMMITTED)

    def produce(self, messages):
        """Send triples of topic, key and value."""
        producer = Producer({**self.kafka, "enable.idempotence": True})
        for topic, key, value in messages:
            producer.produce(topic, value, key)
        assert producer.flush(PATIENCE) == 0


def own_part_of(rows):
    """Return the rows that this process runs, in a section that `running.PARTS` divides."""
    number, parts = map(int, os.environ["COMPARISON_PART"].split("/"))
    return list(rows)[number::parts]


def unique_name():
    return f"comparison_{uuid.uuid4().hex[:12]}"


def wait_for(predicate, seconds=PATIENCE):
    """Return whether the predicate has become true in time."""
    deadline = time.monotonic() + seconds
    while not predicate():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.25)
    return True
