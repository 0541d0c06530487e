"""The servers for the compatibility tests."""

from tests.kafka.conftest import own_kafka

__all__ = ["own_kafka"]
