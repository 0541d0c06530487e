"""Release 0.5 works beside this one, and continues its work after a downgrade."""

import pytest

from tests.compatibility import processes, reports_0_5, stages_0_5
from tests.compatibility.handlers_0_2 import DATABASE
from tests.compatibility.upgrade import releases
from tests.compatibility.upgrade.test_rolling_0_2 import PARTITIONS
from tests.compatibility.upgrade.test_rolling_0_4 import assert_all_is_delivered, roll_up_and_back

pytestmark = [pytest.mark.history, pytest.mark.apache_kafka, pytest.mark.timeout(600)]


@pytest.mark.parametrize("role", ["caller", "consumer"])
def test_an_upgrade_and_a_downgrade_do_all_work_once(role, open_shop, uri, tmp_path):
    roll_up_and_back("0.5", role, open_shop(partitions=PARTITIONS), uri, tmp_path)


def test_release_0_5_finishes_what_this_release_has_begun(
    own_kafka, mongod, admin, tmp_path, request
):
    database = admin[DATABASE]
    request.addfinalizer(lambda: admin.drop_database(database))
    uri = f"mongodb://127.0.0.1:{mongod.port}/{DATABASE}?directConnection=true"
    stages_0_5.create_topics(own_kafka)
    begun = processes.call("stages_0_5:begin", uri, own_kafka.address)
    items = list(database.saferetry_outbox.find())

    old = str(releases.extract("0.5", tmp_path))
    finished = processes.call("stages_0_5:finish", uri, own_kafka.address, PYTHONPATH=old)

    # A declined message has written nothing and leaves its key free, and 0.5 looks only at the key.
    assert finished["executed"] == ["read under a key"]
    assert finished["executions"] == ["sync"]
    assert finished["results"] == begun["results"]
    for released, current in zip(finished["reports"], begun["reports"], strict=True):
        if released["name"] != "status of an outbox":  # its items may be overdue by now
            assert reports_0_5.differences(released, current) == []
    assert_all_is_delivered(database, own_kafka, items, finished["calls"])
    audited = {each["origin"] for each in database.audited.find()}
    assert audited == {"audits/0", "audits/1", "imports/0", "imports/1"}
