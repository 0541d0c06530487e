"""The recovery page's procedures, played with its commands. Each message must take effect once."""

import shutil
import subprocess
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import count

import pymongo
import pytest
from confluent_kafka import Producer

from tests.support import PATIENCE, Mongod, eventually
from tests.support.broker import Broker
from tests.support.kraft import OTHER_CLUSTER_ID, KraftCluster
from tests.support.topic_reader import read_to_end
from tests.tools.cli.on_call import OnCall
from tests.tools.cli.project import project

__all__ = ["project"]

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(1200)]

TIMEOUT = 240  # seconds

# Files in the project's folder stand for the world outside MongoDB.
SERVICE = """
    from pathlib import Path

    app = App("{app}")


    @app.after_commit({mail_options})
    def {mail}(number, *, idempotency_key=""):
        if Path(f"bounce-{{number}}").exists():
            raise ConnectionError("the mail server is down")
        with open("mails", "a") as mails:
            print(number, idempotency_key, file=mails)


    @app.once(key="number", {refund_options})
    def {refund}(number):
        app.client.get_database().refunds.insert_one(dict(number=number))


    @app.topic("{topic}", value=int, dead_letters="{topic}.dead")
    def {handler}(message):
        number = message.value()
        if Path(f"reject-{{number}}").exists():
            raise KeyError(number)
        database = app.client.get_database()
        database.deposits.insert_one(dict(number=number))
        database.account.update_one(dict(_id=1), {{"$inc": dict(balance=1)}}, upsert=True)
        if number % 100 == 7:
            {refund}(7)
        app.publish("{topic}.booked", str(number))
        {mail}(number)
"""
FIRST_NAMES = {
    "handler": "add_order",
    "mail": "send_mail",
    "mail_options": "",
    "refund": "refund",
    "refund_options": "",
}


def wait_until(worker, condition):
    """Wait for long, because a new worker has to join its group and to start a relay."""
    try:
        eventually(lambda: condition() or worker.process.poll() is not None, TIMEOUT, interval=0.1)
    except AssertionError as exc:
        exc.add_note(worker.log)
        raise
    assert worker.process.poll() is None, worker.log


class Bank:
    """The service, its topics and what it has sent."""

    def __init__(self, project, monkeypatch, shop, mongod):
        self.shop = shop
        self.db = shop.db
        self.folder = project.folder
        self.project = project
        self.on_call = OnCall(project, monkeypatch, "", shop, mongod)
        self.release()
        shop.kafka.create_topic(f"{shop.name}.booked")

    def release(self, **names):
        """Give the operator and the next worker a new module."""
        names = {"app": self.shop.name, "topic": self.shop.name, **FIRST_NAMES, **names}
        self.on_call.names["orders.service"] = self.project.module(SERVICE.format(**names))

    def has_booked(self, number):
        return self.db.deposits.find_one({"number": number}) is not None

    def has_settled(self, total):
        """Return whether this many deposits are booked, and their effects have gone out."""
        is_booked = self.db.deposits.count_documents({}) >= total
        return is_booked and not self.db.saferetry_outbox.find_one()

    def work_off(self, heading, total):
        with self.on_call.worker(heading) as worker:
            wait_until(worker, lambda: self.has_settled(total))
            assert worker.terminate() == 0

    def assert_booked_once(self, numbers):
        assert Counter(each["number"] for each in self.db.deposits.find()) == Counter(numbers)
        assert self.db.account.find_one()["balance"] == len(numbers)

    def mails(self):
        """Return the idempotency keys of the mails for each number."""
        keys = defaultdict(list)
        for line in (self.folder / "mails").read_text().splitlines():
            number, key = line.split()
            keys[int(number)].append(key)
        return keys

    def published(self, *brokers):
        """Return the IDs of the published messages for each number."""
        ids = defaultdict(list)
        for broker in brokers or [self.shop.kafka]:
            for message in read_to_end(broker, f"{self.shop.name}.booked"):
                ids[int(message.value())].append(dict(message.headers())["saferetry-id"].decode())
        return ids

    def assert_sent_once(self, numbers, *brokers):
        for sent in self.mails(), self.published(*brokers):
            assert {number: len(ids) for number, ids in sent.items()} == dict.fromkeys(numbers, 1)


@pytest.fixture
def bank(project, monkeypatch, shop, mongod):
    return Bank(project, monkeypatch, shop, mongod)


# Restore a backup

RESTORE = "Restore a backup"


class Backup:
    """Runs the page's MongoDB tools. Where they are missing, it copies from a snapshot read."""

    def __init__(self, bank):
        self._bank = bank
        self._has_tools = bool(shutil.which("mongodump"))

    def dump(self, server):
        arguments = self._arguments("mongodump", "--oplog", "localhost:27017", server)
        if self._has_tools:
            subprocess.run(arguments, check=True, timeout=PATIENCE)
            return
        database = self._bank.db
        with database.client.start_session(snapshot=True) as session:
            self._documents = {
                name: database[name].find(session=session).to_list()
                for name in database.list_collection_names()
            }

    def restore(self, server):
        arguments = self._arguments("mongorestore", "--oplogReplay", "localhost:27018", server)
        if self._has_tools:
            subprocess.run(arguments, check=True, timeout=PATIENCE)
            return
        for name, documents in self._documents.items():
            if documents:
                self._bank.db[name].insert_many(documents)

    def _arguments(self, program, option, address, server):
        self._bank.on_call.names[address] = f"127.0.0.1:{server.port}"
        return [program, *self._bank.on_call.copy(RESTORE, option, program=program)]


@contextmanager
def deposits_arriving(shop, numbers):
    """Keep producing while the block runs."""
    has_ended = threading.Event()

    def produce():
        while not has_ended.wait(0.02):
            shop.produce([next(numbers)])

    with ThreadPoolExecutor(1) as pool:
        producing = pool.submit(produce)
        try:
            yield
        finally:
            has_ended.set()
    producing.result()


@contextmanager
def new_deployment(bank):
    with Mongod() as server, pymongo.MongoClient(server.uri) as client:
        bank.db = client[bank.shop.db.name]
        bank.on_call.use(server)
        try:
            yield server
        finally:
            bank.project.close()  # the operator's commands have given the app a client


def test_restore_of_a_backup_that_was_taken_under_traffic(bank, shop):
    on_call, backup, numbers = bank.on_call, Backup(bank), count()
    delivered, bouncing, rejected = next(numbers), next(numbers), next(numbers)
    faults = [bank.folder / f"bounce-{bouncing}", bank.folder / f"reject-{rejected}"]
    for fault in faults:
        fault.touch()
    shop.produce([delivered, bouncing, rejected])
    with new_deployment(bank) as server, on_call.worker(RESTORE) as worker:
        outbox = bank.db.saferetry_outbox
        assert shop.dead_letters(1, TIMEOUT)
        wait_until(worker, lambda: outbox.count_documents({}) == 1)
        with deposits_arriving(shop, numbers):
            wait_until(worker, lambda: bank.has_booked(rejected + 3))
            backup.dump(server)

        # After the backup, the faults are repaired, and the topic gets a second partition.
        for fault in faults:
            fault.unlink()
        assert "1 redriven" in on_call.run(RESTORE, "redrive")
        shop.produce([late := next(numbers)])
        assert worker.terminate() == 0
        outbox.update_many({"due": {"$exists": True}}, {"$currentDate": {"due": True}})
        shop.kafka.add_partitions(shop.name, 2)
        shop.produce([next(numbers)], partition=1)
        total = next(numbers)
        bank.work_off(RESTORE, total)
        bank.assert_sent_once(range(total))

    with new_deployment(bank) as server:
        backup.restore(server)
        in_backup = set(bank.db.deposits.distinct("number"))
        pending = set(bank.db.saferetry_outbox.distinct("id"))
        assert {delivered, bouncing} <= in_backup
        assert not {rejected, late} & in_backup
        assert "--partition 1 --from earliest" in on_call.run(RESTORE, "status", status=1)
        assert "after-commit calls" in on_call.run(RESTORE, "seek")
        with on_call.worker(RESTORE) as worker:
            wait_until(worker, lambda: bank.has_settled(total - 1))
            assert "1 waiting" in on_call.run(RESTORE, "list")
            assert "1 redriven" in on_call.run(RESTORE, "redrive")
            wait_until(worker, lambda: bank.has_settled(total))
            assert worker.terminate() == 0
        on_call.run(RESTORE, "status")
        bank.assert_booked_once(range(total))

    # What the page says goes out again.
    assert bank.mails()[bouncing][0] in pending
    for sent in bank.mails(), bank.published():
        assert sent.keys() == set(range(total))
        assert len(sent[delivered]) == 1
        for number, (first, *again) in sent.items():
            if number in in_backup:
                assert again == ([first] if first in pending else [])
            else:
                assert len(again) == 1
                assert again != [first]


# Fail over and back

FAIL_OVER, FAIL_BACK = "Fail over to a mirror", "Fail back"
# With these, the offsets and the time are those of the page's example.
LAST_PROCESSED, LAST_PROCESSED_AT = 29, datetime(2025, 1, 31, 14, 2, 11, 250_000, UTC)
MIRRORED = range(18, 38)


def produce_dated(broker, topic, numbers):
    """Produce messages whose timestamps follow from their numbers, two in each millisecond."""
    producer = Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
    for number in numbers:
        delay = number // 2 - LAST_PROCESSED // 2
        timestamp = round(LAST_PROCESSED_AT.timestamp() * 1000) + delay
        producer.produce(topic, str(number), key=f"order-{number}", timestamp=timestamp)
    assert not producer.flush(PATIENCE)


def test_failover_to_a_mirror_and_back(project, monkeypatch, open_shop, mongod):
    shop = open_shop()
    shop.name += ".kept"  # retention would delete messages of the example's date
    topic, first = shop.name, shop.kafka
    first.create_topic(topic, config={"retention.ms": "-1"})
    first.create_topic(f"{topic}.dead")
    bank = Bank(project, monkeypatch, shop, mongod)
    on_call = bank.on_call
    produce_dated(first, topic, range(LAST_PROCESSED + 1))
    bank.work_off(FAIL_BACK, LAST_PROCESSED + 1)
    produce_dated(first, topic, range(LAST_PROCESSED + 1, 40))

    with Broker(KraftCluster(cluster_id=OTHER_CLUSTER_ID)) as mirror:
        on_call.names["mirror:9092"] = mirror.address
        for name in topic, f"{topic}.dead", f"{topic}.booked":
            mirror.create_topic(name, config={"retention.ms": "-1"})
        produce_dated(mirror, topic, MIRRORED)

        assert "Kafka cluster" in on_call.run(FAIL_OVER, "status", status=1)
        offsets = on_call.run(FAIL_OVER, "seek")
        assert f"{topic}/0 - - 0 20" in offsets
        assert "has the time 2025-01-31T14:02:11.250" in offsets
        assert "continues at offset 10." in on_call.run(FAIL_OVER, "2025-01-31T14:02:11.250")
        assert " 12 2025-01-31 14:02:11 order-30 " in on_call.run(FAIL_OVER, "skip")
        on_call.run(FAIL_OVER, "seek", "12")
        produce_dated(mirror, topic, range(40, 45))
        bank.work_off(FAIL_OVER, 43)
        assert f"{topic}/0 25 25 0" in on_call.run(FAIL_OVER, "status")

        produce_dated(first, topic, range(45, 50))
        assert "Nothing to redrive" in on_call.run(FAIL_BACK, "redrive")
        on_call.run(FAIL_BACK, "status", "--kafka")
        with on_call.worker(FAIL_BACK) as too_early:
            assert too_early.process.wait(TIMEOUT) != 0
        assert "has since moved" in too_early.log
        assert f"{topic}/0 30 30 0 45" in on_call.run(FAIL_BACK, "seek")
        assert "No offset tells which messages" in on_call.run(FAIL_BACK, "seek", "37")
        assert "KEY 37 2025-01-31 14:02:11 order-37 37 38 " in on_call.run(FAIL_BACK, "skip")
        on_call.run(FAIL_BACK, "seek", "38")
        bank.work_off(FAIL_BACK, 50)
        assert f"{topic}/0 45 45 0" in on_call.run("Start here", "status")

        bank.assert_booked_once(range(50))
        bank.assert_sent_once(range(50), first, mirror)


# Rename

RENAME_FUNCTION, RENAME_APP = "Rename a handler or an after-commit function", "Rename an app"


def test_renaming_the_functions_and_then_the_app(bank, shop):
    on_call, outbox = bank.on_call, bank.db.saferetry_outbox
    faults = [bank.folder / "bounce-3", bank.folder / "reject-4"]
    for fault in faults:
        fault.touch()
    shop.produce(range(44))
    with on_call.worker(RENAME_APP) as worker:
        wait_until(worker, lambda: bank.has_booked(43) and outbox.count_documents({}) == 1)
        assert worker.terminate() == 0
    for fault in faults:
        fault.unlink()
    outbox.update_one({"call": "send_mail"}, {"$currentDate": {"due": True}})

    # The pending mail goes out, and the next message repeats the key of a refund.
    renamed = {
        "handler": "book",
        "mail": "send_receipt",
        "mail_options": "name='send_mail'",
        "refund": "pay_back",
        "refund_options": "name='refund'",
    }
    bank.release(**renamed)
    shop.produce([107])
    with on_call.worker(RENAME_APP) as worker:
        assert "state completed" in on_call.run(RENAME_FUNCTION, "records")
        assert "1 redriven" in on_call.run(RENAME_APP, "redrive")
        on_call.run(RENAME_APP, "retry")
        wait_until(worker, lambda: bank.has_settled(45))
        assert worker.terminate() == 0
    on_call.run(RENAME_FUNCTION, "status")
    shop.produce(range(45, 50))
    assert f"{shop.name}/0 45 50 5" in on_call.run(RENAME_APP, "status")

    bank.release(**renamed, app=f"{shop.name}-renamed")
    assert "about 5 from there on will" in on_call.run(RENAME_APP, "seek")
    bank.work_off(RENAME_APP, 50)
    assert f"{shop.name}/0 50 50 0" in on_call.run(RENAME_APP, "status")

    numbers = [*range(44), 107, *range(45, 50)]
    bank.assert_booked_once(numbers)
    bank.assert_sent_once(numbers)
    assert bank.db.refunds.count_documents({}) == 1
