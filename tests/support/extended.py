"""The tests that `make test` leaves to `make test-slow` although each of them is quick.

A test with a server costs a tenth of a second or more, and there are thousands. `make test` runs
each such function with its first case only, and leaves out the suites that span the packages.
"""

from __future__ import annotations

from pathlib import Path

import pytest

_SUITES = Path(__file__).parents[1] / "suites"


def mark_extended(items: list[pytest.Item]) -> None:
    """Add the marker `extended` where it belongs. The tests must have their other markers."""
    seen: set[object] = set()
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if item.path.is_relative_to(_SUITES):
            item.add_marker("extended")
        elif "server" in markers and not markers & {"slow", "real_time", "slice"}:
            function = (item.parent, getattr(item, "originalname", item), "async_twin" in markers)
            if function in seen:
                item.add_marker("extended")
            seen.add(function)
