"""The tests that CI runs on the newest MongoDB: the async twins that `make test` leaves out.

`make test` runs their sync twins on the default server, so each pair covers two releases at no
cost. The async twins of slow tests are left to `make release-check`.
"""

from __future__ import annotations

import pytest


def mark_for_newest_mongodb(item: pytest.Item) -> None:
    """Add the marker `newest_mongodb` where it belongs. The test must have its other markers."""
    markers = {marker.name for marker in item.iter_markers()}
    if markers & {"real_time", "slice", "slow"}:
        return
    if "async_twin" in markers and "both_runners" not in markers:
        item.add_marker("newest_mongodb")
