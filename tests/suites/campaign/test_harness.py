"""The campaign and the mutation tests report what really happened."""

import re
import shlex
from argparse import Namespace
from pathlib import Path

import pytest

from tests.suites.campaign.__main__ import reproduction_flags
from tests.suites.campaign.mutants import InvalidMutantError, Mutant, first_failure

QUOTE = 'RECORDS = OwnCollection( «"saferetry_records" → {}»,'


def test_the_reproduction_hint_includes_focus_and_topology():
    options = Namespace(seed=7, topology="sharded", nodes=1, focus="client lost")
    flags = shlex.split(reproduction_flags(options))
    assert flags[-2:] == ["--focus", "client lost"]
    assert "sharded" in flags


def test_no_campaign_draws_from_a_generator_without_a_seed():
    unseeded = re.compile(r"\brandom\.([a-z_]+\(|Random\(\))|^from random ", re.MULTILINE)
    files = Path(__file__).parent.rglob("*.py")
    assert [file for file in files if unseeded.search(file.read_text(encoding="utf-8"))] == []


def test_a_mutant_that_does_not_compile_is_an_error(tmp_path):
    with pytest.raises(InvalidMutantError, match="does not compile"):
        Mutant("rule", QUOTE.format("("), "client").write(tmp_path)


@pytest.mark.parametrize(
    "selection", ["tests/absent.py", "tests/client/test_settings.py -k no_such_test"]
)
def test_a_stale_pytest_selection_is_an_error(selection):
    with pytest.raises(InvalidMutantError, match="pytest exited with status"):
        first_failure(Mutant("rule", QUOTE.format("'other'"), selection), campaign=None)
