"""An adapted application stores under faults what the original stores on PyMongo without any.

The faults are lost replies, write conflicts and a kill. The responses must be equal too.
"""

import itertools
import os
import signal
import subprocess
import sys

import pytest

from tests.support import PATIENCE, fail_command
from tests.support.failpoints import times_fired
from tests.support.proxy import Fault

pytestmark = pytest.mark.slow  # starts many processes

COLLECTIONS = ("alerts", "history", "hosts")
WRITE_CONFLICT = 112


def start(version, uri, time="10:00"):
    return subprocess.Popen(
        [sys.executable, "-m", "tests.suites.ecosystem.adoption", version, f"2026-01-01T{time}"],
        env={**os.environ, "MONGODB_URI": uri},
        stdout=subprocess.PIPE,
        text=True,
    )


def responses_of(process, status=0):
    output, _ = process.communicate(timeout=PATIENCE)
    assert process.returncode == status
    return output.splitlines()


def take_contents(db):
    contents = {name: list(db[name].find().sort("_id")) for name in COLLECTIONS}
    for name in COLLECTIONS:
        db[name].delete_many({})
    return contents


def test_adapted_application_stores_the_same_data_under_faults(proxy, admin, database_name):
    db, network = admin[database_name], proxy()
    uri = network.uri(database_name, appName=database_name, socketTimeoutMS=10_000)
    expected_responses = responses_of(start("before", uri))
    expected = take_contents(db)
    assert sum(host["heartbeats"] for host in expected["hosts"]) == 3

    network.arm(command="update", times=2)
    responses_of(start("before", uri))
    assert take_contents(db) != expected  # the original does not survive lost replies

    def kill():
        killed.kill()

    network.arm(command="commitTransaction", skip=4, on_hit=kill)
    killed = start("after", uri)
    responses_of(killed, -signal.SIGKILL)

    numbers = itertools.count(1)

    def lose_every_fifth_reply(_name, frame):
        # A lost error is no hit, and timing decides which commands fail, so this counts the hits.
        is_chosen = b"txnNumber" in frame and next(numbers) % 5 == 0
        return Fault("close") if is_chosen and network.hits < 4 else None

    network.follow(lose_every_fifth_reply)
    conflicts = fail_command(
        admin, app_name=database_name, commands=["update"], errorCode=WRITE_CONFLICT, times=3
    )
    fired_before = times_fired(admin)
    with conflicts:
        responses = responses_of(start("after", uri, time="10:05"))
    assert (network.hits, times_fired(admin) - fired_before) == (4, 3)
    assert responses == expected_responses
    assert take_contents(db) == expected
