"""Fixtures for the consumer tests."""

from tests.support.driving import api, short_heartbeats
from tests.support.service import service

__all__ = ["api", "service", "short_heartbeats"]
