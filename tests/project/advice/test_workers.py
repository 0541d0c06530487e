"""The advice about consumer groups lets each message take effect once."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from saferetry import App
from saferetry.errors import ConfigurationError
from tests.support.shop import consumer_settings


def test_an_app_that_is_named_after_its_group_continues_from_its_offsets(shop):
    group = {"group.id": shop.name}
    shop.produce(["processed"])
    with closing(Consumer(consumer_settings(shop.kafka, group))) as former:
        former.commit(offsets=[TopicPartition(shop.name, 0, 1)], asynchronous=False)
    shop.produce(["waiting"])

    app = App("billing", shop.app().client, database=shop.db.name)
    shop.add_insert_handler(app)
    with pytest.raises(ConfigurationError, match=f"group: name the app '{shop.name}'"):
        shop.run(app, **group)

    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app, **group)
    assert shop.effects == ["waiting"]


def test_one_handler_calls_both_functions_of_a_topic(shop):
    def book(message):
        app.client[shop.db.name].effects.insert_one({"value": "booked"})

    def audit(message):
        app.client[shop.db.name].effects.insert_one({"value": "audited"})

    app = shop.app()
    app.topic(shop.name)(book)
    with pytest.raises(ConfigurationError, match="already: call both functions from one handler"):
        app.topic(shop.name)(audit)

    app = shop.app()

    @app.topic(shop.name)
    def book_and_audit(message):
        book(message)
        audit(message)

    shop.produce(["order"])
    shop.consume(app)
    assert shop.effects == ["booked", "audited"]
