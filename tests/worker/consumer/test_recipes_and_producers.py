"""The manual's Kafka programs, as they stand on the page, beside ordinary producers.

Each meets an aborted transaction, a tombstone and a binary payload. The loops also meet a
producer's retry.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from contextlib import contextmanager

import pytest
from aiokafka.partitioner import DefaultPartitioner
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import OffsetSpec

from tests.support import eventually
from tests.support.manual import ROOT
from tests.support.process import Process
from tests.support.topic_reader import read_to_end
from tests.support.tutorial import BLOCK, PAGE
from tests.worker.consumer.kafka_proxy import METADATA, SYNC_GROUP, LostAcknowledgement, SlowAnswers
from tests.worker.consumer.producers import abort_then_commit, produce_with_a_retry
from tests.worker.consumer.recipe_proof import (
    DECODER_RECIPE,
    ON_FAILURE_RECIPE,
    PROGRAMS,
    THREAD_RECIPE,
)
from tests.worker.outbox.publisher import Publisher

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(600)]

SHOP_URI = "mongodb://localhost:27017/shop?replicaSet=rs0"
SINGLE = "single_message_loop.py"
FASTSTREAM = "faststream_app.py"
COLLECTING = "kafka_python_loop.py"
LOOPS_OVER_POLLS = [COLLECTING, "confluent_loop.py", "aiokafka_loop.py"]
TOMBSTONE = None
BINARY = b"\x00\x00\x00\x00\x07\xff\xfe"  # as from a schema registry's serializer
INVALID = [TOMBSTONE, BINARY, b"\xff", b"[]"]
BINARY_HEADERS = {"attempt": b"\x00\x00\x00\xff", "null": None}
TIMEOUT = 120  # seconds


def payment(account, cents):
    return json.dumps({"account": account, "cents": cents}).encode()


def replaced(text, replacements):
    for old, new in replacements.items():
        assert old in text
        text = text.replace(old, new)
    return text


class Billing:
    """A topic of one partition, its database, and the programs that consume it."""

    def __init__(self, kafka, uri, database, folder):
        self.kafka = kafka
        self.topic = database.name
        self.database = database
        self.uri = uri.replace("/?", f"/{database.name}?")
        self._folder = folder
        self._process = None
        kafka.create_topic(self.topic)

    @contextmanager
    def running(self, program, names=None, *, main=None, broker=None):
        """Run a program, in which only addresses and names change.

        If `main` is given, that code runs instead, and can import the module `program`.
        `broker` is the address of a proxy to Kafka.
        """
        name = repr(self.topic)
        names = names or {SHOP_URI: self.uri, '"payments"': name, '"billing"': name}
        program = replaced(program, {**names, "localhost:9092": broker or self.kafka.address})
        assert "localhost" not in program
        file = self._folder / "program.py"
        file.write_text(program, encoding="utf-8")
        if main:
            file = self._folder / "main.py"
            file.write_text(main, encoding="utf-8")
        self._process = Process([sys.executable, str(file)], self._folder / "log")
        self._process.start()
        try:
            yield self._process
        finally:
            self._process.kill()
            print(self.log())  # shown if the test has failed

    def log(self):
        return (self._folder / "log").read_text()

    def produce(self, *values, **options):
        for value in values:
            self.kafka.produce(self.topic, value, **options)

    def balances(self):
        return {each["_id"]: each["cents"] for each in self.database.accounts.find()}

    def failures(self):
        """Return the offset and the value of each message that `on_failure` has stored."""
        stored = self.database.failures.find({"topic": self.topic, "partition": 0}).sort("offset")
        return [(each["offset"], each["value"]) for each in stored]

    def catch_up(self):
        """Wait until the program has committed a further payment, which is then taken out."""
        self.produce(payment("marker", 1))
        partition = TopicPartition(self.topic, 0)
        (end,) = self.kafka.admin.list_offsets({partition: OffsetSpec.latest()}).values()

        def has_caught_up():
            self._process.check_running()
            return "marker" in self.balances() and self.committed() == end.result().offset

        eventually(has_caught_up, TIMEOUT, 0.1)
        self.database.accounts.delete_one({"_id": "marker"})

    def committed(self):
        with Consumer({"bootstrap.servers": self.kafka.address, "group.id": self.topic}) as group:
            return group.committed([TopicPartition(self.topic, 0)], TIMEOUT)[0].offset


@pytest.fixture
def billing(kafka, mongod, admin, database_name, tmp_path):
    return Billing(kafka, mongod.uri, admin[database_name], tmp_path)


def test_every_recipe_is_tested_here():
    assert {*PROGRAMS} == {"plain_loop.py", SINGLE, *LOOPS_OVER_POLLS, FASTSTREAM}


@pytest.mark.parametrize("title", [SINGLE, *LOOPS_OVER_POLLS, FASTSTREAM])
def test_a_recipe_credits_what_producers_have_committed(billing, title):
    """A plain producer's retry is a second message, as the page warns."""
    kafka, topic = billing.kafka, billing.topic
    abort_then_commit(kafka, topic, payment("transactional", 1_000), payment("transactional", 5))
    produce_with_a_retry(kafka, topic, payment("idempotent", 100), idempotent=True)
    produce_with_a_retry(kafka, topic, payment("plain", 100), idempotent=False)
    with billing.running(PROGRAMS[title]):
        billing.catch_up()
    assert billing.balances() == {"transactional": 5, "idempotent": 100, "plain": 200}


@pytest.mark.parametrize("title", [SINGLE, COLLECTING])
def test_kafka_python_gets_its_partitions_although_the_join_outlasts_a_poll(billing, title):
    """A leader that has joined without the topic's metadata joins again when it arrives.

    kafka-python 3 never finishes that second join if a poll times out in the middle of it.
    """
    billing.produce(payment("ann", 1))
    billing.committed()  # a broker's first group is so slow to start that the metadata comes first
    with (
        SlowAnswers(billing.kafka, {METADATA, SYNC_GROUP}, seconds=0.5) as proxy,
        billing.running(PROGRAMS[title], broker=proxy.address),
    ):
        billing.catch_up()
    assert proxy.delayed == {METADATA, SYNC_GROUP}
    assert billing.balances() == {"ann": 1}


def test_the_loop_that_writes_by_size_or_time_waits_for_its_topic(billing):
    billing.topic += "-late"
    with (
        SlowAnswers(billing.kafka, {SYNC_GROUP}, seconds=0.5) as proxy,
        billing.running(PROGRAMS[COLLECTING], broker=proxy.address),
    ):
        eventually(lambda: "Waiting for the topic" in billing.log(), TIMEOUT)
        billing.kafka.create_topic(billing.topic)
        billing.produce(payment("ann", 1))
        billing.catch_up()
    assert proxy.delayed == {SYNC_GROUP}
    assert billing.balances() == {"ann": 1}


def test_faststream_loses_no_batch_to_a_header_that_is_not_text(billing):
    billing.produce(payment("ann", 1))
    billing.produce(payment("bob", 2), headers=BINARY_HEADERS)
    with billing.running(PROGRAMS[FASTSTREAM]):
        # The marker must come in a later batch, whose commit would cover a lost one.
        eventually(lambda: billing.balances() or "UnicodeDecodeError" in billing.log(), TIMEOUT)
        billing.catch_up()
    assert billing.balances() == {"ann": 1, "bob": 2}


def test_the_loop_over_single_messages_skips_invalid_ones(billing):
    billing.produce(payment("ann", 1), *INVALID, payment("bob", 2), headers=BINARY_HEADERS)
    with billing.running(PROGRAMS[SINGLE]):
        billing.catch_up()
    assert billing.balances() == {"ann": 1, "bob": 2}
    assert billing.log().count("An invalid payment was skipped") == len(INVALID)


# Stands in for a web server, which outlives the consumer's thread.
OUTLIVE_THE_THREAD = """
for thread in threading.enumerate():
    if "consume_or_exit" in thread.name:
        thread.join()
        print("still serving", flush=True)
threading.Event().wait()
"""


def test_a_failed_loop_in_a_thread_ends_the_process_and_resumes_at_its_message(billing):
    main = replaced(THREAD_RECIPE, {"single_message_loop": "program"}) + OUTLIVE_THE_THREAD
    billing.database.accounts.insert_one({"_id": "bob", "cents": "not a number"})
    billing.produce(payment("ann", 1), payment("bob", 2), payment("cat", 3))
    with billing.running(PROGRAMS[SINGLE], main=main) as process:
        eventually(lambda: process.exit_status or "still serving" in billing.log(), TIMEOUT)
        assert process.exit_status == 1
    assert "Cannot apply $inc" in billing.log().partition("The consumer has failed")[2]
    assert billing.committed() == 1

    billing.database.accounts.delete_one({"_id": "bob"})
    with billing.running(PROGRAMS[SINGLE], main=main):
        billing.catch_up()
    assert billing.balances() == {"ann": 1, "bob": 2, "cat": 3}


def test_a_loop_that_writes_by_size_or_time_commits_nothing_that_it_has_only_collected(billing):
    short_session = "session_timeout_ms=2000, heartbeat_interval_ms=500"  # for the killed member
    program = replaced(PROGRAMS[COLLECTING], {"group_id=": f"{short_session}, group_id="})
    only_by_size = {
        "size=500, seconds=1": "size=3, seconds=3600",
        "messages.extend(polled)": "messages.extend(polled); print(polled, flush=True)",
    }
    billing.produce(*(payment("ann", cents) for cents in (1, 2, 4, 8, 16)))
    with billing.running(replaced(program, only_by_size)):
        eventually(lambda: "offset=4" in billing.log(), TIMEOUT)
    assert billing.balances() == {"ann": 7}
    assert billing.committed() == 3

    with billing.running(program):
        billing.catch_up()
    assert billing.balances() == {"ann": 31}


# Where `on_failure` finds the message, by the name of the handler's parameter.
FAILED_MESSAGES = {
    "credit(messages)": 'failure.arguments["messages"]',
    "credit(message)": '[failure.arguments["message"]]',
    "credit(polled)": 'sum(failure.arguments["polled"].values(), [])',
    "credit(message: KafkaMessage)": 'failure.arguments["message"].raw_message',
}


def with_on_failure(program):
    """Add the page's function, with the changes that the page names for this kind of program."""
    (messages,) = (code for handler, code in FAILED_MESSAGES.items() if handler in program)
    function = replaced(ON_FAILURE_RECIPE, {'failure.arguments["messages"]': messages})
    if "confluent_kafka" not in program:
        function = re.sub(r"(message\.\w+)\(\)", r"\1", function)
    if "async def credit" in program:
        function = replaced(function, {"def ": "async def ", "client.": "await client."})
    program = replaced(program, {"@app.once()": "@app.once(on_failure=store_failure)"})
    return replaced(program, {"app = App(": f"{function}app = App("})


def test_on_failure_takes_the_loop_over_single_messages_past_a_refused_write(billing):
    billing.produce(payment("ann", "not a number"), payment("bob", 2))
    with billing.running(with_on_failure(PROGRAMS[SINGLE])):
        billing.catch_up()
    assert billing.balances() == {"bob": 2}
    assert billing.failures() == [(0, payment("ann", "not a number"))]


@pytest.mark.parametrize("title", LOOPS_OVER_POLLS)
def test_a_loop_over_polls_stops_at_invalid_messages_until_it_has_on_failure(billing, title):
    billing.produce(*INVALID, payment("ann", 1), headers=BINARY_HEADERS)
    with billing.running(PROGRAMS[title]) as process:
        assert eventually(lambda: process.exit_status, TIMEOUT) == 1
    assert "TypeError" in billing.log()
    assert billing.committed() < 0

    with billing.running(with_on_failure(PROGRAMS[title])):
        billing.catch_up()
    assert billing.balances() == {"ann": 1}
    assert billing.failures() == list(enumerate(INVALID))


def with_validation_in_the_handler(program):
    """Follow the advice for FastStream and invalid messages."""
    validating = {
        "@broker.subscriber(": f"{DECODER_RECIPE}@broker.subscriber(",
        "parser=parse,": "parser=parse, decoder=keep_bytes,",
        "(payments: list[Payment], message: KafkaMessage):": "(message: KafkaMessage):\n"
        "    payments = [Payment.model_validate_json(body) for body in message.body]",
    }
    return with_on_failure(replaced(program, validating))


def test_faststream_repeats_invalid_messages_until_the_handler_validates_them(billing):
    billing.produce(*INVALID, payment("ann", 1))
    with billing.running(PROGRAMS[FASTSTREAM]) as process:
        eventually(lambda: billing.log().count(" - ValidationError") > 1, TIMEOUT)
        process.terminate(TIMEOUT)
    assert billing.committed() < 0

    with billing.running(with_validation_in_the_handler(PROGRAMS[FASTSTREAM])):
        billing.catch_up()
    assert billing.balances() == {"ann": 1}
    assert billing.failures() == list(enumerate(INVALID))


def test_faststream_gets_past_invalid_messages_that_have_a_content_type(billing):
    billing.produce(*INVALID, payment("ann", 1), headers={"content-type": b"application/json"})
    with billing.running(with_validation_in_the_handler(PROGRAMS[FASTSTREAM])):
        billing.catch_up()
    assert billing.balances() == {"ann": 1}
    assert billing.failures() == list(enumerate(INVALID))


def tutorial_program(name):
    return next(text for _, title, text in BLOCK.findall(PAGE) if title == name)


RUN_WORKER = '\napp.run("localhost:9092")'
RUN_LIFESPAN = """
os.environ["KAFKA_SERVERS"] = "localhost:9092"

async def main():
    async with lifespan(app):
        await asyncio.Event().wait()

asyncio.run(main())
"""


def check_worker(billing, program, names, *, aborted, committed):
    """Run a program that uses `@app.topic`, until it has stored a message after invalid ones."""
    kafka, topic = billing.kafka, billing.topic
    kafka.create_topic(f"{topic}.dead")
    billing.produce(TOMBSTONE, BINARY, key=b"alice")
    abort_then_commit(kafka, topic, aborted, committed)
    with billing.running(program, names) as process:

        def has_passed_the_committed_message():
            process.check_running()
            return billing.database.saferetry_progress.find_one({"next": {"$gte": 5}})

        eventually(has_passed_the_committed_message, TIMEOUT, 0.1)
    return [letter.value() for letter in read_to_end(kafka, f"{topic}.dead")]


def test_the_tutorial_books_only_committed_and_valid_deposits(billing):
    topic = billing.topic
    names = {
        "mongodb://localhost:27017/bank?replicaSet=rs0": billing.uri,
        '"deposits': f'"{topic}',
        '"bank"': repr(topic),
        "client.bank": f"client.{topic}",
    }
    program = tutorial_program("bank.py") + RUN_WORKER
    letters = check_worker(billing, program, names, aborted=b"1000", committed=b"5")
    assert letters == [TOMBSTONE, BINARY]
    assert billing.database.accounts.distinct("balance") == [5]


def test_the_fastapi_consumer_stores_only_committed_and_valid_returns(billing):
    page = (ROOT / "docs/frameworks.md").read_text(encoding="utf-8")
    (program,) = (text for _, title, text in BLOCK.findall(page) if title == "fastapi_consumer.py")
    names = {SHOP_URI: billing.uri, '"returns': f'"{billing.topic}', '"shop"': repr(billing.topic)}
    letters = check_worker(
        billing, program + RUN_LIFESPAN, names, aborted=b"pen", committed=b"book"
    )
    assert letters == [TOMBSTONE, BINARY]
    assert billing.database.returns.distinct("item") == ["book"]


def test_the_example_books_only_committed_and_valid_payments(billing):
    folder = ROOT / "examples/order_service"
    program = (
        f"import sys; sys.path.append({str(folder)!r})\n"
        + (folder / "orders/service.py").read_text(encoding="utf-8")
        + f"from saferetry import MongoClient; app.client = MongoClient({billing.uri!r})"
        + RUN_WORKER
    )
    names = {'"payments': f'"{billing.topic}', '"orders"': repr(billing.topic)}
    billing.database.orders.insert_one({"_id": "o", "total": 9_000, "paid": 0, "status": "open"})
    aborted, committed = (
        json.dumps({"id": f"p-{cents}", "order_id": "o", "amount": cents}).encode()
        for cents in (1_000, 5)
    )
    assert check_worker(billing, program, names, aborted=aborted, committed=committed) == [BINARY]
    assert billing.database.orders.distinct("paid") == [5]


def test_the_tutorial_sends_one_deposit_although_a_reply_is_lost(billing):
    program = tutorial_program("send.py")
    with LostAcknowledgement(billing.kafka) as proxy:
        names = {"localhost:9092": proxy.address, '"deposits"': repr(billing.topic)}
        command = [sys.executable, "-c", replaced(program, names), "alice", "100"]
        output = subprocess.check_output(command, text=True, timeout=TIMEOUT)
    assert proxy.has_happened
    assert output == "Sent at offset 0\n"


def test_the_advised_partitioner_keeps_the_partitions_of_python_producers(kafka, open_shop):
    (partitioner,) = re.findall(r"`partitioner=(\w+)`", (ROOT / "docs/outbox.md").read_text())
    shop = open_shop(partitions=6)
    publisher = Publisher(shop)
    keys = [f"order-{number}".encode() for number in range(12)]
    # In a process of its own, because importing kafka-python issues a warning.
    program = f"""if True:
        from kafka import KafkaProducer

        producer = KafkaProducer(bootstrap_servers={kafka.address!r})
        for key in {keys}:
            producer.send({shop.name!r}, b"kafka-python", key).get()
        producer.close()
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)
    for key in keys:
        publisher.publish([b"outbox"], key=key)
    with publisher.relay(partitioner=partitioner):
        publisher.wait_until_sent()

    partitions = list(range(6))
    of_aiokafka = {key: DefaultPartitioner()(key, partitions, partitions) for key in keys}
    messages = read_to_end(kafka, shop.name)
    for sender in (b"kafka-python", b"outbox"):
        sent = {each.key(): each.partition() for each in messages if each.value() == sender}
        assert sent == of_aiokafka
