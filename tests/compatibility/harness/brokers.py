"""A new broker that has the messages with which a release was recorded."""

from contextlib import contextmanager

from tests.support.broker import Broker


@contextmanager
def restored_broker(release):
    """Provide a broker with the release's topics and dead letters, but without any offsets."""
    (topic,) = release.hooks("DEAD_LETTERS")
    with Broker(dedicated=True) as broker:
        release.create_topics(broker)
        for letter in release.load()["dead_letters"]:
            headers = dict(letter["headers"])
            broker.produce(topic, letter["value"], key=letter["key"], headers=headers)
        yield broker
