"""The recipe for RabbitMQ, with pika. The tests publish with py-amqp, which Celery brings."""

import re
from contextlib import closing

import amqp
import pytest

from tests.suites.frameworks.proof import Run, edited, on_plain_pymongo, recipe
from tests.suites.frameworks.rabbitmq import running_rabbitmq

pytestmark = pytest.mark.framework

PROGRAM = recipe("rabbit_shop.py")
ACKNOWLEDGE = "channel.basic_ack(method.delivery_tag)"
DEFAULT_DELIVERY_LIMIT = 20


@pytest.fixture(scope="module")
def rabbitmq_port(tmp_path_factory):
    with running_rabbitmq(tmp_path_factory.mktemp("rabbitmq")) as port:
        yield port


class RabbitRun(Run):
    environment = "pika"

    def __init__(self, program, site, port):
        super().__init__(program, site)
        self._port = port
        self._members = []
        connection = amqp.Connection(f"127.0.0.1:{port}", confirm_publish=True)
        self._connection = self._stack.enter_context(connection)

    def adapt(self, program, member):
        self._members.append(member)
        replacements = {
            'ConnectionParameters("127.0.0.1")': f'ConnectionParameters("127.0.0.1", {self._port})',
            '"orders"': repr(self.name),
            # AMQP cannot ask for the messages that were delivered but not acknowledged.
            ACKNOWLEDGE: f'{ACKNOWLEDGE}; print("Acknowledged", properties.message_id)',
        }
        return edited(program, replacements)

    def begin(self):
        self._start_first_consumer()
        self.produce()
        self.wait_until_stored()

    def _start_first_consumer(self):
        """The program declares the queue, so it has to start before anything is sent."""
        self.fleet.start()
        self.wait_for("the queue's consumer", self.consumers)

    def send(self, items):
        with closing(self._connection.channel()) as channel:
            for item in items:
                message = amqp.Message(item.encode(), message_id=item, delivery_mode=2)
                channel.basic_publish(message, routing_key=self.name)

    def unacknowledged(self):
        logs = "".join(map(self.log, self._members))
        return self.produced - len(set(re.findall(r"Acknowledged (\d+)\n", logs)))

    def consumers(self):
        try:
            return self._describe_queue().consumer_count
        except amqp.NotFound:
            return 0

    def left_in_queue(self):
        """Kill the consumers, and return how many messages the broker would still deliver."""
        for member in list(self.fleet.members):
            self.kill(member)
        self.wait_for("the consumers to leave", lambda: not self.consumers())
        return self._describe_queue().message_count

    def _describe_queue(self):
        with closing(self._connection.channel()) as channel:
            return channel.queue_declare(self.name, passive=True)

    def restart_beyond_the_delivery_limit(self):
        """Let one consumer after another fail on a message, until RabbitMQ would drop it."""
        self._start_first_consumer()
        self.kill(*self.fleet.members)
        with self.outage(), self.short_budget(100):
            self.produce(1)
            for _ in range(DEFAULT_DELIVERY_LIMIT + 1):
                self.fleet.start()
                self.wait_until_a_call_raises()
                self.left_in_queue()


def test_pika_applies_each_message_once(site, rabbitmq_port):
    with RabbitRun(PROGRAM, site, rabbitmq_port) as run:
        assert not run.meet_all_faults()


def test_plain_pymongo_doubles_a_message_after_a_kill(site, rabbitmq_port):
    with RabbitRun(on_plain_pymongo(PROGRAM), site, rabbitmq_port) as run:
        run.begin()
        run.wait_until_acknowledged()
        run.kill_after_a_commit()
        assert run.finish().doubled


def test_message_outlasts_the_restarts_of_a_long_outage(site, rabbitmq_port):
    with RabbitRun(PROGRAM, site, rabbitmq_port) as run:
        run.restart_beyond_the_delivery_limit()
        run.fleet.start()
        assert not run.finish()


def test_default_delivery_limit_drops_the_message(site, rabbitmq_port):
    with RabbitRun(edited(PROGRAM, {', "x-delivery-limit": -1': ""}), site, rabbitmq_port) as run:
        run.restart_beyond_the_delivery_limit()
        assert not run.left_in_queue()
        assert run.damage().missing == 1
