"""With any neighbour, a handler stores what the bare program does, or its advice leads there."""

from dataclasses import replace
from itertools import product

import pytest

from saferetry.errors import SafeRetryError
from tests.suites.ecosystem.callables import wirings


async def follow_all_advice(wiring, caplog):
    """Edit a program until saferetry has nothing to say, and return it with its data."""
    for _edit in range(4):
        caplog.clear()
        try:
            stored = await wirings.run(wiring)
            messages = caplog.messages
        except (SafeRetryError, TypeError) as exc:
            messages = [*caplog.messages, str(exc)]
        if not messages:
            return wiring, stored
        wiring = wirings.follow(wiring, messages[0])
    pytest.fail(f"the advice goes round in circles: {wiring}")


def needs_advice(wiring):
    if wiring.ours in ("topic", "after_commit") and wirings.DEFINITIONS[wiring.definition][1]:
        return True  # these take no methods
    if wiring.position == "above":
        has_self_argument = "dataclass" in wiring.definition or "same=" in wiring.definition
        return wiring.ours == "topic" or has_self_argument
    if wiring.neighbour == "tenacity":
        return wiring.ours != "after_commit"
    return wiring.neighbour == "timer" and wiring.is_async


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("definition", wirings.DEFINITIONS)
@pytest.mark.parametrize("ours", wirings.OURS)
async def test_a_wiring_stores_the_right_data(ours, definition, is_async, caplog):
    for neighbour, position in product(wirings.NEIGHBOURS, ("above", "below")):
        wiring = wirings.Wiring(ours, definition, neighbour, position, is_async)
        expected = await wirings.run(replace(wiring, is_protected=False))

        edited, stored = await follow_all_advice(wiring, caplog)

        assert len(expected) >= 2
        assert stored == expected, edited
        assert (edited != wiring) == needs_advice(wiring), wiring
