"""The sections run side by side, so the faults of one must not fail the test of another."""

from pymongo import MongoClient

from tests.compatibility.comparison.running import RemoteProxy
from tests.support import faults


def test_a_section_may_meet_its_fault_after_the_running_test_has_ended(mongod, database_name):
    with RemoteProxy(mongod.port) as proxy, MongoClient(proxy.uri()) as client:
        with faults.required_to_fire():  # the test that waits for another section
            proxy.arm(mode="delay", command="insert")

        client[database_name].orders.insert_one({})

        assert proxy.faults_injected() == 1
