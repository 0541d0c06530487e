"""A consumer class whose handler is a timed method, on a real broker."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, sys
from confluent_kafka import Consumer, TopicPartition
from prometheus_client import Summary
from saferetry import App, MongoClient

uri, kafka, topic, fatal_offset = sys.argv[1:]
app = App(topic, MongoClient(uri))


class Sink:
    def __init__(self):
        self.effects = app.client.get_database().effects
        self.consumer = Consumer({
            "bootstrap.servers": kafka,
            "group.id": topic,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
        })

    @Summary("handle_seconds", "Time for each message").time()
    @app.once()
    def handle(self, message):
        self.effects.insert_one({"value": message.value().decode()})
        if message.offset() == int(fatal_offset):
            os.kill(os.getpid(), signal.SIGKILL)

    def run(self):
        self.consumer.assign([TopicPartition(topic, 0)])
        while True:
            message = self.consumer.poll()
            print(message.offset(), flush=True)
            self.handle(message)
            if message.offset() % 5 == 4:
                self.consumer.commit(message, asynchronous=False)
            if message.offset() == 9:
                return


Sink().run()
"""


@pytest.mark.apache_kafka
def test_each_message_is_applied_once_through_a_kill(shop, mongod):
    uri = mongod.uri.replace("/?", f"/{shop.db.name}?")

    def consume(fatal_offset):
        command = [sys.executable, "-c", PROGRAM, uri, shop.kafka.address, shop.name, fatal_offset]
        process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        return process.returncode, process.stdout.split()

    shop.produce(range(10))

    assert consume("7") == (-signal.SIGKILL, list("01234567"))
    assert consume("-1") == (0, list("56789"))
    assert shop.effects == list("0123456789")
