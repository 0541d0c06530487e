"""The corrections of dead letters that 0.17 or a later release has stored keep their meaning, as does the time of its seek."""

import hashlib

import pytest

from tests.compatibility import command_line, stages_0_17
from tests.compatibility import consumer_0_17 as service
from tests.compatibility.harness.kafka_fixtures import database, kafka
from tests.compatibility.harness.release import each_release_since

__all__ = ["database", "kafka"]

pytestmark = [
    pytest.mark.xdist_group("kafka_0_17"),
    pytest.mark.slow,  # starts and stops many consumers
]
release = each_release_since("0.17")


def test_only_the_stored_correction_counts_as_applied(database, kafka):
    assert service.correct(kafka, 0, service.CORRECTIONS[0]) == 0
    assert service.correct(kafka, 0, b'{"cents": 11}') == 1
    assert database.fees.count_documents({}) == 0


def test_a_corrected_message_waits_again_if_it_fails_after_the_stored_seek(database, kafka):
    stages_0_17.consume_fees(database, kafka)

    letters = [(letter["state"], letter["corrected"]) for letter in command_line.dead_letters(service.REFERENCE, kafka.address)]
    assert letters == [("redriven", hashlib.sha256(service.CORRECTIONS[0]).hexdigest()), ("waiting", None)]
    assert service.correct(kafka, 2, b'{"cents": 31}') == 0
    assert [fee["cents"] for fee in database.fees.find()] == [31]
