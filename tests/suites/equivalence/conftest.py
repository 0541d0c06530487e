"""Fixtures for the equivalence tests."""

from tests.support.driving import api, short_heartbeats

__all__ = ["api", "short_heartbeats"]
