"""The tests that CI runs on the newest MongoDB: every async twin, and the client and the handlers.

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
    "tests/rollback/test_migrations.py",
    "tests/sharded/",
    "tests/test_client.py",
    "tests/transaction/",
)


def mark_for_newest_mongodb(item: pytest.Item) -> None:
    """Add the marker `newest_mongodb` where it belongs. The test must have its other markers."""
    markers = {marker.name for marker in item.iter_markers()}
    if markers & {"sync_twin", "real_time", "slice"}:
        return
    if "server" in markers:
        is_selected = "async_twin" in markers or item.nodeid.startswith(_CLIENT_AND_HANDLERS)
    else:  # only what has not run yet, because the server makes no difference
        is_selected = "async_twin" in markers and "both_runners" not in markers
    if is_selected:
        item.add_marker("newest_mongodb")
