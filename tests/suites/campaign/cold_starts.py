"""Cold starts: new processes that make one decorated call, followed by plain writes.

The call commits, is skipped, fails or sends nothing. The campaign's workers cannot show what
start-up leaves in the session pool: their transactions and lost connections soon replace those
sessions.
"""

import json
import random
import subprocess
import sys
from dataclasses import asdict
from itertools import product

from tests.suites.campaign.cold_worker import DATABASE, PLAIN_WRITES, ColdStart

_CASES_PER_ROUND = 400
# The kinds of first call, in the order in which they run, with the expected outcome of each.
_FIRST_CALLS = {
    "commits": "returned commits",
    "is skipped": "returned commits",
    "fails at once": "raised ValueError",
    "fails after a write": "raised ValueError",
    "sends nothing": "returned None",
}


def draw(seed, cases, uri, folder):
    """Draw the cold starts for a range of cases. A round has every first call, sync and async."""
    rounds = [number // _CASES_PER_ROUND for number in cases if number % _CASES_PER_ROUND == 0]
    starts = []
    for number, api, first_call in product(rounds, ("sync", "async"), _FIRST_CALLS):
        name = f"cold start {number}, {api}, {first_call}"
        lost = random.Random(f"{seed}/{name}").randrange(PLAIN_WRITES)
        # A lost reply discards its session and can hide a bug in the pool, so every other round
        # has none.
        lost_replies = [lost, lost + 1] if number % 2 else []
        key = starts[-1].key if first_call == "is skipped" else name
        starts.append(ColdStart(name, uri, folder, api == "async", key, first_call, lost_replies))
    return starts


def run(start):
    """Run a cold start in a new process, and return the outcome of each of its calls."""
    command = [sys.executable, "-m", "tests.suites.campaign.cold_worker", json.dumps(asdict(start))]
    return subprocess.check_output(command, text=True, timeout=120).splitlines()


def find_problem(client, start, outcomes):
    """Describe what is wrong with the outcomes or documents of a cold start, or return None."""
    database = client[DATABASE]
    handled = database.handled.count_documents({"process": start.name})
    stored = sorted(document["number"] for document in database.plain.find({"process": start.name}))
    is_correct = (
        outcomes == [_FIRST_CALLS[start.first_call], *["acknowledged"] * PLAIN_WRITES]
        and handled == (1 if start.first_call == "commits" else 0)
        and stored == list(range(PLAIN_WRITES))
    )
    if is_correct:
        return None
    return (
        f"{start.name}: outcomes were {outcomes}; the handler stored {handled} documents, "
        f"the plain writes stored {stored}"
    )
