"""A stand-in for an OAuth service, whose unsigned tokens `SecureBroker` accepts."""

import base64
import json
import time
from collections.abc import Callable, Mapping
from itertools import count
from typing import Any


def with_tokens(
    login: Mapping[str, Any], on_request: Callable[[int], object], lifetime: int = 3600
) -> dict[str, Any]:
    """Return a user's settings for OAUTHBEARER. `on_request` gets each number from 1, to fail."""
    numbers = count(1)

    def fetch_token(_config: str) -> tuple[str, int]:
        on_request(next(numbers))
        expiry = int(time.time()) + lifetime
        parts = {"alg": "none"}, {"sub": login["sasl.username"], "exp": expiry}
        encoded = [base64.urlsafe_b64encode(json.dumps(part).encode()) for part in parts]
        return "".join(part.decode().rstrip("=") + "." for part in encoded), expiry

    return {**login, "sasl.mechanism": "OAUTHBEARER", "oauth_cb": fetch_token}
