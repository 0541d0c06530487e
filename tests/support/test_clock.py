"""The fixture `driven_clock` leaves nothing about a wait to chance."""

import random

from saferetry._base.backoff import Backoff


def test_jitter_is_seeded_whatever_else_draws_random_numbers(driven_clock):
    seeded = random.Random(0)
    for _ in range(3):
        random.random()
        assert Backoff(multiplier=1, max=1).after() == seeded.random()
