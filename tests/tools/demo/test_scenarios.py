"""A scenario fails if its fault did not happen."""

import sys

import pytest

from saferetry._tools.demo.scenarios import ship_and_be_killed
from tests.support import LabError


class ShopThatCannotStart:
    def __reduce__(self):
        return sys.exit, (3,)


def test_a_consumer_that_exits_before_it_is_killed_is_an_error():
    with pytest.raises(LabError, match="exited with status 3"):
        ship_and_be_killed(ShopThatCannotStart(), None)
