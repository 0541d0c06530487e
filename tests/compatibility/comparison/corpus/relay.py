"""The relay's progress and its writes: on each kind of server, beside each kind of neighbour."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

from saferetry import App, MongoClient
from tests.compatibility.comparison.corpus.observations import cost
from tests.compatibility.comparison.corpus.runners import SYNC, worker
from tests.compatibility.comparison.corpus.servers import PATIENCE, unique_name, wait_for
from tests.compatibility.comparison.corpus.workloads import Commands, profiled, start_profiler

PARTITIONS = 40
WAVES = 2
WAVE_SIZE = 120
OUTBOX = "saferetry_outbox"


class Server(NamedTuple):
    """How slow MongoDB is, and who waits for it.

    Attributes:
        delay: The seconds that each delete takes.
        socket_timeout_ms: How long the relay's client waits.
        workers: How many compete for the lease.
        deletes_for_a_wave: The relay has stalled if it sends so many without emptying the outbox.
            This is a count, so that a busy machine does not look like a stall.
    """

    delay: float = 0
    socket_timeout_ms: int = 0
    workers: int = 1
    deletes_for_a_wave: int = 1_000


SERVERS = {
    "healthy server": Server(),
    "deletes outlast the socket timeout": Server(5, socket_timeout_ms=2_000, deletes_for_a_wave=15),
    "deletes outlast the lease": Server(13, workers=2, deletes_for_a_wave=6),
}


class NoNeighbour:
    def __init__(self, servers, topic):
        pass

    def begin(self):
        pass

    def commit(self):
        pass


class TransactionalNeighbour:
    """Another producer, whose transaction is open in each partition when a wave arrives."""

    def __init__(self, servers, topic):
        self._topic = topic
        self._producer = Producer({**servers.kafka, "transactional.id": unique_name()})
        self._producer.init_transactions(PATIENCE)

    def begin(self):
        self._producer.begin_transaction()
        for partition in range(PARTITIONS):
            self._producer.produce(self._topic, None, partition=partition)
        self._producer.flush(PATIENCE)

    def commit(self):
        self._producer.commit_transaction(PATIENCE)


NEIGHBOURS = {"own topic": NoNeighbour, "topic shared with transactions": TransactionalNeighbour}


def observe(servers):
    cases = list(itertools.product(SERVERS, NEIGHBOURS))
    with ThreadPoolExecutor(len(cases)) as pool:  # they mostly wait
        yield from zip(cases, pool.map(partial(_observe_case, servers), cases), strict=True)


def _observe_case(servers, rows):
    server, neighbour = SERVERS[rows[0]], NEIGHBOURS[rows[1]]
    database = servers.new_database()
    start_profiler(database)
    (topic,) = servers.new_topics(1, PARTITIONS)
    proxy = servers.new_proxy()
    proxy.arm(mode="delay", command="delete", delay=server.delay, times=10**6)
    commands = Commands()
    publisher = App("relay", MongoClient(servers.uri(database)))
    with ExitStack() as stack:
        for _ in range(server.workers):
            client = MongoClient(
                servers.uri(database, proxy),
                appName="worker",
                socketTimeoutMS=server.socket_timeout_ms,
                event_listeners=[commands],
            )
            app = App("relay", client)
            stack.enter_context(worker(SYNC, app, servers.kafka, shutdown_timeout=1))
        _publish_waves(publisher, topic, neighbour(servers, topic), server, commands)
        left = database[OUTBOX].count_documents({})
    assert proxy.faults_injected(), rows
    total = WAVES * WAVE_SIZE
    numbers = _read(servers, topic)
    seen = {  # a release that stalls is no excuse for the candidate
        "messages left in the outbox": cost(left, factor=0),
        "messages missing": cost(total - len(set(numbers)), factor=0),
        "messages repeated": cost(len(numbers) - len(set(numbers)), factor=0),
    }
    if not server.delay:  # how often a slow command is tried depends on the machine
        writes = commands.total("update", "delete", collection=OUTBOX)
        work = profiled(database, "worker", ns=f"{database.name}.{OUTBOX}")
        # A busy broker's markers are late, so any message may be held before it is deleted.
        seen["writes to the outbox"] = cost(writes, factor=2, slack=PARTITIONS // 2)
        seen["documents modified"] = cost(work["nModified"], factor=2, slack=2 * total)
    return seen


def _publish_waves(app, topic, neighbour, server, commands):
    """Publish one wave after another, for as long as the relay empties the outbox."""

    @app.once(key="wave", name=topic)
    def publish(wave):
        for number in range(wave * WAVE_SIZE, (wave + 1) * WAVE_SIZE):
            app.publish(topic, str(number), key=str(number))

    def count(*names):
        return commands.total(*names, collection=OUTBOX)

    def is_empty():
        return app.client.get_default_database()[OUTBOX].find_one({}, ["_id"]) is None

    def relay(wave):
        writes, limit = count("update", "delete"), count("delete") + server.deletes_for_a_wave
        neighbour.begin()
        publish(wave)
        wait_for(lambda: count("update", "delete") > writes)  # the relay has committed the wave
        neighbour.commit()
        wait_for(lambda: is_empty() or count("delete") >= limit)
        return is_empty()

    for wave in range(WAVES):
        if not relay(wave):
            return


def _read(servers, topic):
    """Return the numbers that a `read_committed` consumer finds in the topic."""
    settings = {"group.id": topic, "enable.auto.commit": False, "enable.partition.eof": True}
    numbers, finished = [], set()
    wait_for(lambda: servers.is_stable(topic, PARTITIONS))
    with closing(Consumer(servers.kafka | settings)) as reader:
        reader.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
        while len(finished) < PARTITIONS:
            for message in reader.consume(1_000, timeout=0.2):
                if message.error():
                    finished.add(message.partition())
                elif message.value():
                    numbers.append(int(message.value()))
    return numbers
