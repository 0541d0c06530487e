"""A repair that 0.18 or a later release has left unfinished stops the workers until the command is repeated."""

import pytest

from saferetry.errors import SafeRetryError
from tests.compatibility import consumer_0_18 as service
from tests.compatibility import stages_0_18
from tests.compatibility.harness.kafka_fixtures import database, kafka
from tests.compatibility.harness.release import each_release_since

__all__ = ["database", "kafka"]

pytestmark = pytest.mark.slow  # starts and stops many consumers

release = each_release_since("0.18")


def test_the_repeated_command_forgets_the_keys_of_the_stored_plan(database, kafka):
    with pytest.raises(SafeRetryError, match="--forget-keys"):
        stages_0_18.consume_movements(database, kafka)
    assert database.movements.count_documents({}) == 0

    service.repair(kafka.address)
    stages_0_18.consume_movements(database, kafka)

    assert sorted(each["id"] for each in database.movements.find()) == ["b", "c"]
