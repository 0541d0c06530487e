"""A slice of the proof: see `proof`."""

from __future__ import annotations

import pytest

from tests.kafka.proof import Proof


@pytest.mark.timeout(300)
@pytest.mark.parametrize("way", ["alone", "together", "batch"])
def test_every_effect_takes_place_once_and_in_order_whatever_befalls_the_consumers(
    way: str,
) -> None:
    outcome = Proof(way, consumers=2, partitions=3).run(1_000, 30)
    assert outcome.is_right, str(outcome)


def test_with_plain_pymongo_effects_take_place_twice() -> None:
    outcome = Proof("plain", consumers=2, partitions=3).run(300, 5)
    assert outcome.doubles, str(outcome)
