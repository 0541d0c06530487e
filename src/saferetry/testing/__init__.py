"""Tools for testing your handlers: an in-memory client, redelivery and lost replies."""

from saferetry.testing._faults import deliver_twice, lose_reply
from saferetry.testing._mock_client import AsyncMockClient, MockClient

__all__ = ["AsyncMockClient", "MockClient", "deliver_twice", "lose_reply"]
