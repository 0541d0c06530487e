"""Fixtures for the tests that follow a message's advice."""

import pytest

from tests.support.driving import api, short_heartbeats
from tests.support.service import service

__all__ = ["api", "service", "short_heartbeats"]


@pytest.fixture
def redeploy(monkeypatch):
    """Frees the handlers' names, as a restart does, so that a test can define edited handlers."""
    return lambda: monkeypatch.setattr("saferetry._handlers.identity.names._owners", {})
