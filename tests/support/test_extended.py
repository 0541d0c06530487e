"""Which quick tests `make test` leaves out."""

from types import SimpleNamespace

from tests.support.extended import mark_extended
from tests.support.manual import ROOT


def left_out(path, *cases):
    """Return the numbers of those cases of one function, given by their markers, that are."""
    numbers = []
    mark_extended(
        [
            SimpleNamespace(
                path=ROOT / path,
                parent=path,
                originalname="test",
                iter_markers=lambda names=names: [SimpleNamespace(name=n) for n in names.split()],
                add_marker=lambda _name, number=number: numbers.append(number),
            )
            for number, names in enumerate(cases)
        ]
    )
    return numbers


def test_each_runner_keeps_the_first_quick_case_of_a_test_with_a_server():
    cases = ["server slow", "server", "server", "server async_twin", "server async_twin"]
    assert left_out("tests/client/retry/test_errors.py", *cases) == [2, 4]


def test_a_test_without_a_server_keeps_all_its_cases():
    assert left_out("tests/client/retry/test_errors.py", "", "") == []


def test_a_suite_is_left_out():
    assert left_out("tests/suites/sharded/test_gaps.py", "server") == [0]
