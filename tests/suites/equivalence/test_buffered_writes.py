"""Generated handlers store the same with `buffer_writes` as without."""

import pytest

from tests.suites.equivalence.handlers import compare_runs, seeds
from tests.support.driving import api, short_heartbeats
from tests.support.service import service, whole_batches

__all__ = ["api", "service", "short_heartbeats", "whole_batches"]

pytestmark = pytest.mark.slow  # makes hundreds of calls


@pytest.mark.usefixtures("whole_batches")
@pytest.mark.parametrize("seed", seeds(2))
async def test_buffering_changes_neither_the_data_nor_the_outbox(service, seed):
    await compare_runs(service, seed)
