"""The tests that CI runs on the newest MongoDB: the async twins, the client and the handlers.

`make test` runs the sync twins on the default server, so each pair covers two releases at no cost.
"""

from __future__ import annotations

import pytest

_CLIENT_AND_HANDLERS = (
    "tests/cli/test_server_facts.py",
    "tests/driver/",
    "tests/idempotency/",
    "tests/identity/",
    "tests/retry/",
    "tests/sharded/",
    "tests/test_client.py",
    "tests/transaction/",
)


def mark_for_newest_mongodb(item: pytest.Item) -> None:
    """Add the marker `newest_mongodb` where it belongs. The test must have its other markers."""
    markers = {marker.name for marker in item.iter_markers()}
    if markers & {"sync_twin", "real_time", "slice"}:
        return
    runs_nowhere_else = "async_twin" in markers and "both_runners" not in markers
    is_worth_repeating = "server" in markers and "slow" not in markers
    if runs_nowhere_else or (is_worth_repeating and item.nodeid.startswith(_CLIENT_AND_HANDLERS)):
        item.add_marker("newest_mongodb")
