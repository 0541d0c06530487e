"""Cold starts: new processes whose first decorated call is skipped, fails or sends nothing, followed by plain writes.

The campaign's workers cannot show what start-up leaves in the session pool: their transactions and lost connections soon
replace those sessions.
"""

import json
import random
import subprocess
import sys
from dataclasses import asdict
from itertools import product

from tests.campaign.cold_worker import DATABASE, PLAIN_WRITES, ColdStart

_RECORDS_PER_ROUND = 400
_FIRST_CALLS = {  # in the order in which they run, with how each must end
    "commits": "returned commits",
    "is skipped": "returned commits",
    "fails at once": "raised ValueError",
    "fails after a write": "raised ValueError",
    "sends nothing": "returned None",
}


def draw(seed, records, uri, folder):
    """Draw the cold starts that accompany a range of records: every first call, sync and async, in each round."""
    rounds = [
        number // _RECORDS_PER_ROUND for number in records if number % _RECORDS_PER_ROUND == 0
    ]
    starts = []
    for number, api, first_call in product(rounds, ("sync", "async"), _FIRST_CALLS):
        name = f"cold start {number}, {api}, {first_call}"
        lost = random.Random(f"{seed}/{name}").randrange(PLAIN_WRITES)
        # A lost reply discards its session and can hide a fault in the pool, so every other round has none.
        lost_replies = [lost, lost + 1] if number % 2 else []
        key = starts[-1].key if first_call == "is skipped" else name
        starts.append(ColdStart(name, uri, folder, api == "async", key, first_call, lost_replies))
    return starts


def run(start):
    """Run one process, and return how its calls ended."""
    command = [sys.executable, "-m", "tests.campaign.cold_worker", json.dumps(asdict(start))]
    return subprocess.check_output(command, text=True, timeout=120).splitlines()


def problem(client, start, outcomes):
    """Say what is wrong with the outcomes that a process saw or the documents that it left, or return an empty string."""
    database = client[DATABASE]
    handled = database.handled.count_documents({"process": start.name})
    stored = sorted(document["number"] for document in database.plain.find({"process": start.name}))
    is_right = (
        outcomes == [_FIRST_CALLS[start.first_call], *["acknowledged"] * PLAIN_WRITES]
        and handled == (1 if start.first_call == "commits" else 0)
        and stored == list(range(PLAIN_WRITES))
    )
    return (
        ""
        if is_right
        else f"{start.name}: saw {outcomes}; the handler left {handled}, the plain writes {stored}"
    )
