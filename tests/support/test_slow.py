"""The list of the tests that `make test` leaves out."""

from pathlib import Path

from tests.support.slow import SLOW

TESTS = Path(__file__).parent.parent


def test_each_entry_names_existing_tests():
    for entry in SLOW:
        path, _, test = entry.partition("::")
        files = list(TESTS.glob(f"{path}*"))
        assert files, entry
        assert not test or f"def {test}" in files[0].read_text(), entry
