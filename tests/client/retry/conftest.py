"""Fixtures for sync and async clients that connect through a fault-injecting proxy."""

from tests.support.driving import api, short_heartbeats
from tests.support.store import short_backoff, store

__all__ = ["api", "short_backoff", "short_heartbeats", "store"]
