"""Fixtures for the Kafka tests."""

from tests.support.driving import short_heartbeats

__all__ = ["short_heartbeats"]
