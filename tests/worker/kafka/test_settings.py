"""Kafka settings that a worker reads differently from a plain consumer, or refuses."""

from contextlib import closing
from functools import partial

import pytest
from confluent_kafka import KafkaError, KafkaException, Message

from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig, parse_properties
from saferetry.errors import ConfigurationError, SafeRetryError
from tests.support import eventually
from tests.worker.consumer.dead_letters import fail_all, use_dead_letter_topic
from tests.worker.kafka.client_settings import as_settings, effective

__all__ = ["as_settings"]


async def report(*_):
    pass


class Reporter:
    async def __call__(self, *_):
        pass


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"topic.auto.offset.reset": "latest"}, "latest"),
        ({"default.topic.config": {"topic.auto.offset.reset": "end"}}, "latest"),
        ({"auto.offset.reset": "earliest", "topic.auto.offset.reset": "latest"}, "earliest"),
    ],
)
def test_the_offset_reset_has_a_second_name(as_settings, settings, expected):
    assert KafkaConfig("shop", settings).offset_reset == expected
    assert effective("group_consumer", settings) == effective("group_consumer", {})


@pytest.mark.parametrize("callback", [report, partial(report, 1), Reporter()])
def test_an_async_callback_is_refused(callback):
    with pytest.raises(ConfigurationError, match="stats_cb is async"):
        KafkaConfig("shop", {"stats_cb": callback})


@pytest.mark.parametrize(
    ("given", "expected"), [(12_000, 8_000), ("12000", 8_000), (6e4, 8_000), ("8000", "8000")]
)
def test_a_fetch_ends_before_a_lookup_behind_it_times_out(as_settings, caplog, given, expected):
    settings = effective("group_consumer", {"fetch.wait.max.ms": given})
    assert settings["fetch.wait.max.ms"] == expected
    assert ("is lowered" in caplog.text) == (given != expected)


@pytest.mark.slice
@pytest.mark.apache_kafka
def test_an_added_partition_starts_despite_a_long_fetch_wait(shop):
    shop.produce(["first"])
    app = shop.app()
    shop.add_insert_handler(app)
    settings = {"fetch.wait.max.ms": 30_000, "topic.metadata.refresh.interval.ms": 500}
    with shop.running(app, **settings):
        eventually(lambda: shop.effects)
        shop.kafka.add_partitions(shop.name, 2)
        shop.produce(["second"], partition=1)
        eventually(lambda: shop.effects == ["first", "second"], 100)


def test_a_letter_is_sent_although_error_cb_raises_for_a_past_outage(cheap_broker, own_kafka):
    errors = []

    def on_error(error):
        errors.append(error.code())
        raise KafkaException(error)

    config = KafkaConfig("shop", {"bootstrap.servers": own_kafka.address, "error_cb": on_error})
    message = Message("orders", 0, 0, key=b"7", value=b"poison")
    own_kafka.create_topic("before")
    with closing(DeadLetterProducer(config)) as producer:
        assert producer.send("before", message, KeyError()) == "before/0/0"
        own_kafka.restart()
        own_kafka.create_topic("after")
        assert producer.send("after", message, KeyError()) == "after/0/0"
    assert KafkaError._ALL_BROKERS_DOWN in errors


@pytest.mark.parametrize("ending", [RuntimeError, SystemExit])
def test_error_cb_stops_the_dead_letter_producer_only_at_a_lasting_error(as_settings, ending):
    def on_error(error):
        raise ending(error)

    settings = clients.dead_letter_producer(KafkaConfig("shop", {"error_cb": on_error}))
    settings["error_cb"](KafkaError(KafkaError._ALL_BROKERS_DOWN))
    with pytest.raises(ending):
        settings["error_cb"](KafkaError(KafkaError._AUTHENTICATION))


@pytest.mark.apache_kafka
def test_compaction_is_named_when_it_rejects_a_letter(shop):
    use_dead_letter_topic(shop, {"cleanup.policy": "compact"})
    shop.produce(["poison"])
    with pytest.raises(SafeRetryError, match="cleanup.policy=delete") as raised:
        fail_all(shop)
    assert "gzip" not in str(raised.value)


def test_the_commands_client_neither_creates_topics_nor_poses_as_a_worker(as_settings):
    settings = {"allow.auto.create.topics": True, "group.instance.id": "worker-1"}
    assert effective("offsets_client", settings) == effective("offsets_client", {})


@pytest.mark.parametrize(
    ("value", "is_doubtful"),
    [
        ('"hunter2"', True),
        ("'hunter2'", True),
        ("hunter2 # the old one", True),
        ('"hunter2"\t#old', True),
        ("hunter2 ; the old one", True),
        ("hunter2#;", False),
        ("#hunter2", False),
        ('"hunter2', False),
        ("", False),
    ],
)
def test_quotes_and_comments_in_a_file_are_kept_with_a_warning(caplog, value, is_doubtful):
    content = f"# a comment\nsasl.password={value}\n".encode()
    assert parse_properties(content, "kafka.conf") == {"sasl.password": value}
    assert ("kafka.conf, line 2: quotes and comments" in caplog.text) == is_doubtful
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize(
    "later",
    [
        "[production]\nbootstrap.servers=live:9092",
        "[production]\nmetadata.broker.list=live:9092",
        "[DEFAULT]\nbootstrap.servers=live:9092",
    ],
)
def test_sections_for_different_clusters_are_refused(later):
    content = f"[staging]\nbootstrap.servers=test:9092\n{later}".encode()
    with pytest.raises(ConfigurationError, match=r"kafka\.conf, line 4: .* a file of its own"):
        parse_properties(content, "kafka.conf")


@pytest.mark.parametrize(
    "earlier",
    [
        "[producer]\nbootstrap.servers=a:9092,b:9092\nclient.id=out",
        "[producer]\nbootstrap.servers=b:9092, a:9092",
        "[default]\nbootstrap.servers=localhost:9092\nclient.id=any",
        "[DEFAULT]\nbootstrap.servers=localhost:9092",
        "bootstrap.servers=localhost:9092",
    ],
)
def test_a_section_may_repeat_the_brokers_or_override_a_default(earlier):
    content = f"{earlier}\n[consumer]\nbootstrap.servers=a:9092,b:9092\nclient.id=in".encode()
    expected = {"bootstrap.servers": "a:9092,b:9092", "client.id": "in"}
    assert parse_properties(content, "kafka.conf") == expected


def test_an_error_cb_that_raises_its_argument_outlasts_an_outage_too(as_settings):
    def on_error(error):
        raise error

    settings = clients.dead_letter_producer(KafkaConfig("shop", {"error_cb": on_error}))
    try:
        settings["error_cb"](KafkaError(KafkaError._TRANSPORT))
    except KafkaError:  # which pytest could not report
        raise AssertionError from None
