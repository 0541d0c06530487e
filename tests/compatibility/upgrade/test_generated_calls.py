"""Fingerprints, stored results, errors and a rerun's arguments are those of earlier releases.

GENERATED_SEEDS  Another range of seeds, such as "1000 5000".
"""

import json
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.compatibility.upgrade import releases

pytestmark = [pytest.mark.history, pytest.mark.timeout(3600)]

SEEDS = os.environ.get("GENERATED_SEEDS", "0 150").split()
RELEASES = list(releases.COMMITS)[list(releases.COMMITS).index("0.8") :]
# Advice that an error gained after release 0.8.
NEW_ADVICE = (
    ". If it is an upload, a stream or an iterator, read it before the call instead: the handler "
    "may run again"
)
# Advice of the releases up to 0.13, and what has replaced it.
REWORDED_ADVICE = {
    "may be left out with same=": "may be left out for new messages with same=",
    (
        "Pass plain values, dataclasses or Pydantic models, or list the parameters that must be "
        "equal with same=(...)"
    ): (
        "Pass its data as plain values, dataclasses or Pydantic models. If same=(...) leaves it "
        "out, a call that differs only in it is skipped. If it is an upload or an iterator, read "
        "it before the call"
    ),
    (
        "A key names one piece of work: put what distinguishes the calls into it, or list the "
        "parameters that must be equal with same=(...)"
    ): (
        "If this is new work, give it its own ID, never a time. If it is a repeat, it is done: for "
        "future keys, list every parameter that describes the work in same=(...)"
    ),
    (
        "If the topic was recreated or is on another cluster, give the handler a new name=.... "
        "Both have the same timestamp, though: if a deserializer adds values of its own, such as "
        "the time, pass same=()"
    ): (
        "Both have the same timestamp. If a deserializer adds values of its own, such as the time, "
        "this message is done: skip it alone, and pass same=() for later ones"
    ),
    "Both have the same timestamp. If a deserializer": (
        "Both have the same timestamp. If you split each message into several items, pass one "
        "object for each offset, which holds all of its items. If a deserializer"
    ),
}


def observe(source, uri):
    output = releases.python(
        "-m",
        f"{__package__}.generated_calls",
        uri,
        *SEEDS,
        source=source,
        cwd=releases.HERE.parents[2],
        PYTHONHASHSEED="0",
    )
    output = output.replace(NEW_ADVICE, "")
    for former, present in REWORDED_ADVICE.items():
        output = output.replace(former, present)
    return [json.loads(line) for line in output.splitlines()]


def without_identities_of_decoded_models(case):
    """Up to 0.11, a rerun got copies of FastStream's changed models. Their content must be equal.

    A result counts only as present or absent, because it may share such a model, which in those
    releases keeps the changes of a failed attempt. An error is compared whole.
    """
    if case["shape"] != "faststream" or len(case["attempts"]) < 2:
        return case
    outcomes = [each if isinstance(each, dict) else each[0] for each in case["outcomes"]]
    case = {**case, "outcomes": outcomes}
    return json.loads(re.sub(r"(#\d+) \((\d+|new)\)", r"\1", json.dumps(case)))


@pytest.mark.parametrize("release", RELEASES)
def test_generated_calls_behave_as_in_the_release(release, admin, uri, database_name, tmp_path):
    sources = (releases.extract(release, tmp_path), releases.CURRENT)
    other_database = f"{database_name}_released"
    uris = (uri.replace(database_name, other_database), uri)

    with ThreadPoolExecutor() as pool:
        released, current = pool.map(observe, sources, uris)
    admin.drop_database(other_database)

    if release in ("0.8", "0.9", "0.10", "0.11"):
        released = list(map(without_identities_of_decoded_models, released))
        current = list(map(without_identities_of_decoded_models, current))
    for expected, observed in zip(released, current, strict=True):
        assert observed == expected, f"seed {expected['seed']}"
    # Otherwise a mistake in the generator could make both sides fail alike.
    stored = [case for case in current if case["records"]]
    assert len(stored) > len(current) / 2
    assert len({case["shape"] for case in stored if len(case["attempts"]) > 1}) == 6
    assert any("result_v2" in case["records"][0] for case in stored)
    assert any("arguments_after" in case["records"][0] for case in stored)
