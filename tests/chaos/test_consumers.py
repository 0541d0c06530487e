"""A slice of `make chaos`, with all its faults, and a check that it would notice damage."""

from collections import Counter

import pytest
from pymongo import WriteConcern

from tests.chaos.deployment import run_consumers
from tests.chaos.harness import Damage
from tests.chaos.numbering import Numbering


@pytest.mark.apache_kafka
@pytest.mark.timeout(800)
def test_messages_take_effect_once_and_in_order_through_every_fault():
    report = run_consumers("together", "consumer", 2_000)
    assert report.passed, str(report)


def test_missing_doubled_and_misplaced_effects_are_counted(mongod, admin, tmp_path):
    workload = Numbering("alone", {}, mongod.uri, admin, tmp_path)
    database = admin.get_database(workload.name, write_concern=WriteConcern("majority"))
    database.effects.insert_many(
        {"partition": 0, "offset": offset, "number": number}
        for number, offset in enumerate([0, 2, 1, 1])
    )
    assert workload.verify(Counter({0: 4, 1: 1})) == Damage(missing=2, doubled=1, out_of_order=3)
    admin.drop_database(database)
