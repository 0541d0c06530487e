"""Marks the sync and the async run of one test, so that a target can leave one of them out.

The library's code is written once for both runners, so most twins take the same path through it.
A test of the runners themselves, of threads against tasks, or of what is bound to each driver has
`pytest.mark.both_runners` in its own file.
"""

from __future__ import annotations

from collections import defaultdict

import pytest

# A test that uses one of these members of `Api` or `Service` tells the runners apart.
_RUNNER_MEMBERS = {"is_async", "call_concurrently", "run_concurrently"}


def mark_twins(items: list[pytest.Item]) -> None:
    """Add `sync_twin` and `async_twin` to each pair, and `both_runners` where the runner matters.

    A test that is selected with only one value of the fixture `api` has no twin.
    """
    pairs: dict[object, dict[str, pytest.Function]] = defaultdict(dict)
    for item in items:
        callspec = getattr(item, "callspec", None)
        if callspec and "api" in callspec.params:
            others = tuple(id(value) for name, value in callspec.params.items() if name != "api")
            pairs[item.parent, item.originalname, others][callspec.params["api"]] = item
    for pair in pairs.values():
        if pair.keys() == {"sync", "async"}:
            for runner, item in pair.items():
                item.add_marker(f"{runner}_twin")
                if _runner_matters(item):
                    item.add_marker("both_runners")


def _runner_matters(item: pytest.Function) -> bool:
    return not _RUNNER_MEMBERS.isdisjoint(item.function.__code__.co_names)
