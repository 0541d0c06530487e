"""confluent-kafka leaks the ID of each topic that it describes, and a stand-in prevents that."""

from __future__ import annotations

import gc
from contextlib import closing

import confluent_kafka
import pytest
from confluent_kafka.cimpl import Uuid

from saferetry._worker.kafka.cluster import Cluster
from saferetry._worker.kafka.topic_ids import share_topic_ids


def count_ids():
    return sum(type(each) is Uuid for each in gc.get_objects())


def test_describing_a_topic_again_leaves_no_object_behind(shop):
    with closing(Cluster({"bootstrap.servers": shop.kafka.address}, [shop.name])) as cluster:
        first = cluster.describe(60)
        before = count_ids()
        assert all(cluster.describe(60) == first for _ in range(20))
        assert count_ids() <= before


def test_connection_installs_the_stand_in_before_its_first_request(monkeypatch):
    monkeypatch.setattr(confluent_kafka, "Uuid", Uuid)
    Cluster({}, ["orders"])
    assert confluent_kafka.Uuid(1, 2) is confluent_kafka.Uuid(1, 2)


def test_stand_in_serves_a_program_that_uses_the_class():
    share_topic_ids()
    stand_in = confluent_kafka.Uuid

    class Own(stand_in):
        pass

    assert [str(stand_in(1, low)) for low in (2, 3)] == [str(Uuid(1, low)) for low in (2, 3)]
    assert type(stand_in(1, 2)) is Uuid
    assert isinstance(Uuid(1, 2), stand_in)
    assert not isinstance("text", stand_in)
    assert type(Own(1, 2)) is Own
    assert not isinstance(Uuid(1, 2), Own)
    assert all(issubclass(each, stand_in) for each in (Uuid, stand_in, Own))
    assert not issubclass(str, stand_in)
    assert not issubclass(Uuid, Own)
    with pytest.raises(TypeError):
        stand_in("text", 2)
