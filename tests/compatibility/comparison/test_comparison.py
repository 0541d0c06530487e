"""The working tree does what the last release did, apart from the intended corrections.

    COMPARE_BASE      A commit to compare with instead, from which no difference is intended.
    COMPARE_SECTIONS  Only these sections, such as "calls decoding".

All observations are left in `.out/comparison`.
"""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.compatibility.comparison import running
from tests.compatibility.comparison.differences import differences, report, stale, unexplained
from tests.compatibility.comparison.intended import INTENDED
from tests.compatibility.upgrade import releases

pytestmark = [pytest.mark.history, pytest.mark.apache_kafka, pytest.mark.timeout(1800)]

BASE = os.environ.get("COMPARE_BASE")
SECTIONS = os.environ.get("COMPARE_SECTIONS", "").split() or running.SECTIONS
OUTPUT = running.ROOT / ".out" / "comparison"


@pytest.fixture(scope="module")
def runs(mongod, kafka, tmp_path_factory):
    """The future observations of the release and of the candidate, for each section."""
    folder = tmp_path_factory.mktemp("release")
    sources = [releases.extract(BASE or releases.LAST, folder), running.ROOT / "src"]
    with (
        running.environment_for(mongod.port, kafka.address) as environment,
        ThreadPoolExecutor(running.PROCESSES) as pool,
    ):
        yield {
            section: [pool.submit(running.observe, section, each, environment) for each in sources]
            for section in SECTIONS
        }


@pytest.mark.parametrize("section", SECTIONS)
def test_the_differences_are_exactly_the_intended_ones(section, runs):
    released, candidate = (run.result() for run in runs[section])
    OUTPUT.mkdir(parents=True, exist_ok=True)
    for side, observations in (("release", released), ("candidate", candidate)):
        (OUTPUT / f"{section}-{side}.json").write_text(json.dumps(observations, indent=1))
    print(f"{section}: {len(candidate)} cases")
    intended = [] if BASE else [each for each in INTENDED if each.section == section]

    found = differences(released, candidate)

    if breaks := unexplained(found, intended, candidate):
        pytest.fail(f"differences from {BASE or releases.LAST}:\n\n{report(breaks)}", pytrace=False)
    assert stale(found, intended, candidate) == []
    # Otherwise a mistake in the corpus could make both sides fail alike.
    assert candidate
    assert [name for name, seen in candidate.items() if seen.get("crash")] == []
