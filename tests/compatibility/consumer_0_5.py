"""A Kafka consumer written for 0.5. It has refused the offset of one topic, and a message of the other has hung."""

import threading

from saferetry import App
from tests.compatibility.handlers_0_2 import DATABASE

REFERENCE = f"{__name__}:app"
MESSAGES = {"audits": [b"quick", b"quick"], "imports": [b"quick", b"slow"]}

slow_service = threading.Event()


def create_app(*topics):
    app = App("auditor", database=DATABASE)
    for topic in topics:

        def consume(message):
            if message.value() == b"slow" and not slow_service.wait(60):
                raise TimeoutError
            app.client[DATABASE].audited.insert_one({"origin": f"{message.topic()}/{message.offset()}"})

        app.topic(topic)(consume)
    return app


app = create_app(*MESSAGES)


def consumer_of(topic):
    """Return the app with only one of its topics, so that a stop in the other cannot interfere."""
    consumer = create_app(topic)
    consumer.client = app.client
    return consumer


def create_topics(broker):
    for topic, values in MESSAGES.items():
        broker.create_topic(topic)
        for value in values:
            broker.produce(topic, value, partition=0)
