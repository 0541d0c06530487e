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
