"""Fixtures for the outbox tests."""

from tests.support.driving import api, short_heartbeats
from tests.support.handler_process import processes
from tests.support.service import replay_disabled, service

__all__ = ["api", "processes", "replay_disabled", "service", "short_heartbeats"]
