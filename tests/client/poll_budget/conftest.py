"""Fixtures for the deadline tests."""

from collections.abc import Iterator

import pytest

from saferetry._client.poll_budget.share import current_poll
from tests.support.driving import api, short_heartbeats
from tests.support.service import service
from tests.support.store import store

__all__ = ["api", "service", "short_heartbeats", "store"]


@pytest.fixture(autouse=True)
def forget_poll_budget() -> Iterator[None]:
    """Keep a budget that a test has started from limiting the later tests of this thread."""
    yield
    current_poll.set(None)
