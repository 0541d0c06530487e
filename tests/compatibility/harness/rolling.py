"""A rolling deploy: two members are upgraded one at a time and downgraded, while work arrives."""

import json
import sys
from contextlib import ExitStack

from tests.compatibility.upgrade import releases
from tests.support import eventually
from tests.support.broker import Process
from tests.support.shop import consumer_settings

PARTITIONS = 4
_PATIENCE = 180  # seconds


def roll_up_and_back(release, role, shop, uri, folder):
    """Run a release's service as "caller" or "consumer", and return the numbers of its jobs."""
    shop.db.create_collection("effects")
    old = releases.extract(release.version, folder)
    new = releases.CURRENT
    command = [sys.executable, str(release.programs("program")[-1]), role, uri, shop.name]
    with ExitStack() as cleanup:
        deployment = _Deployment(command, role, shop, folder, cleanup)
        for number, source in enumerate([old, old, new, new, old, old]):
            if len(deployment.members) == 2:
                deployment.stop_oldest()
            deployment.start(str(number), source)
            eventually(deployment.all_members_share_a_round, _PATIENCE)
            effect = shop.db.effects.find_one({"member": str(number)})
            assert effect["source"].startswith(str(source))
    return list(range(deployment.submitted))


class _Deployment:
    def __init__(self, command, role, shop, folder, cleanup):
        self.shop = shop
        self.submitted = 0
        self.members = {}
        self._command = command
        self._role = role
        self._folder = folder
        self._cleanup = cleanup

    def start(self, member, source):
        kafka = json.dumps(consumer_settings(self.shop.kafka, {"session.timeout.ms": 6_000}))
        command = [*self._command, member, kafka]
        process = Process(command, self._folder / f"{member}.log", {"PYTHONPATH": str(source)})
        process.start()
        self._cleanup.callback(process.kill)
        self.members[member] = process

    def stop_oldest(self):
        self.submit()
        self.members.pop(next(iter(self.members))).terminate(60)

    def submit(self):
        for partition in range(PARTITIONS):
            if self._role == "consumer":
                self.shop.produce([self.submitted], partition)
            else:
                self.shop.db.jobs.insert_one({"_id": self.submitted})
            self.submitted += 1

    def is_drained(self):
        for process in self.members.values():
            process.check_running()
        return self._has_handled_all() and not self.shop.db.saferetry_outbox.find_one()

    def _has_handled_all(self):
        if self._role == "consumer":
            return self.shop.stored_offsets == self.shop.produced
        results = self.shop.db.results
        return all(results.count_documents({"member": m}) == self.submitted for m in self.members)

    def all_members_share_a_round(self):
        values = [str(self.submitted + each) for each in range(PARTITIONS)]
        self.submit()
        eventually(self.is_drained, _PATIENCE)
        active = self.shop.db.effects.distinct("member", {"value": {"$in": values}})
        return set(active) == set(self.members)
