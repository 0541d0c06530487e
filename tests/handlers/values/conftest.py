"""Fixtures for the tests of typed arguments and results."""

from tests.support.driving import api, short_heartbeats
from tests.support.service import replay_disabled, service

__all__ = ["api", "replay_disabled", "service", "short_heartbeats"]
