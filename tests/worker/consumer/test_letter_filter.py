"""A filter by error finds the dead letters of every release."""

from types import SimpleNamespace

import pytest

from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry.testing import make_message

NAMES = ["RefusedInRecordError", "TransactionUsageError"]


@pytest.mark.parametrize("asked", NAMES)
@pytest.mark.parametrize("stored", NAMES)
def test_letters_are_found_by_either_name_of_a_renamed_error(asked, stored):
    letter = SimpleNamespace(error=stored, message=make_message())
    assert LetterFilter(errors=[asked]).matches(letter)
    assert not LetterFilter(errors=["KeyError"]).matches(letter)
