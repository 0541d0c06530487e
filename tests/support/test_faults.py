"""A test fails if the fault that it has set up never fires."""

from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import pytest
from pymongo import MongoClient

from tests.support import app_name, fail_command, faults


@contextmanager
def failing_for(kind):
    with pytest.raises(pytest.fail.Exception, match=f"^{kind} never"), faults.required_to_fire():
        yield
    faults.allow_unfired()


def test_proxy_that_waits_for_another_command_fails_the_test(proxy, database_name):
    network = proxy()
    with MongoClient(network.uri()) as client, failing_for("the proxy's fault"):
        network.arm(command="update")
        client[database_name].orders.insert_one({})


@pytest.mark.parametrize("mode", ["silent", "refuse_hello", "refuse_new"])
def test_outage_that_no_client_meets_fails_the_test(proxy, mode):
    with failing_for("the proxy's outage"):
        proxy(mode=mode)


@pytest.mark.parametrize(
    ("marker", "is_parallel", "is_checked"),
    [(None, True, True), ("marker", False, True), ("marker", True, False)],
)
def test_only_a_marked_test_of_a_parallel_run_is_exempt(marker, is_parallel, is_checked):
    config = SimpleNamespace(workerinput={}) if is_parallel else SimpleNamespace()
    markers = {"deadline_may_pass_first": marker}
    item = SimpleNamespace(config=config, get_closest_marker=markers.get)
    faults.expect("the fault")

    failure = pytest.raises(pytest.fail.Exception) if is_checked else nullcontext()
    with failure, faults.check_for(item):
        pass
    faults.allow_unfired()


def test_failpoint_that_has_fired_does_not_excuse_one_for_another_command(
    mongod, admin, database_name
):
    name = app_name()
    delay = {"app_name": name, "blockConnection": True, "blockTimeMS": 1}
    with MongoClient(mongod.uri, appName=name) as client, failing_for("failCommand update"):
        for command in ("insert", "update"):
            with fail_command(admin, commands=[command], **delay):
                client[database_name].orders.insert_one({})
