"""A redriven message that fails again is waiting, unless its redrive has followed the seek."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka import Message

from saferetry._base.steps import run
from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry._worker.consumer.admin.seek import positions, set_offsets
from saferetry._worker.consumer.processing.dead_letters import DeadLetterProducer
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.kafka.config import KafkaConfig
from tests.tools.cli.shop_commands import async_app, cli, produce_singly, store_offset
from tests.worker.consumer.dead_letters import open_queue

__all__ = ["async_app", "cli"]

pytestmark = pytest.mark.extended


class Incident:
    """Takes the steps of a worker and an operator one by one, for the message at offset 0."""

    def __init__(self, shop):
        self._shop = shop
        self._app = shop.app()
        self._kafka = {"bootstrap.servers": shop.kafka.address}
        self._message = Message(shop.name, 0, 0, None, b"0")
        self._record = RedriveRecords(shop.db.client, shop.db.name, shop.name).of(self._message)

        @self._app.topic(shop.name, dead_letters=shop.dead)
        def redriven(message):
            self._app.client[shop.db.name].effects.insert_one({"value": message.value()})

        self._queue = open_queue(shop, self._app)
        self.fail()
        DeadLetterProducer(KafkaConfig(shop.name, self._kafka)).send(shop.dead, self._message, None)

    @property
    def state(self):
        (entry,) = self._queue.scan(LetterFilter())
        return entry.state

    def fail(self, *, is_noted=True):
        """Leave the letter pending, like a worker that dies before it has cleared the marker."""
        run(self._position().store.advance(1, pending_dead_letter=0))
        if is_noted:
            self.note_failure()

    def note_failure(self):
        run(self._record.note_failure())

    def succeed(self):
        store_offset(self._shop, 1)

    def redrive(self):
        assert list(self._queue.redrive(self._queue.scan(LetterFilter()))) == [True]

    def redrive_while(self, function):
        """Call a function after the redrive has checked the state, and before it commits."""
        entries = self._queue.scan(LetterFilter())
        assert list(self._queue.redrive(entries, on_batch=lambda _: function())) == [True]

    def discard(self):
        assert self._queue.discard([self._record]) == 1

    def seek(self, offset):
        assert set_offsets({self._position(): offset}, self._shop.name, self._kafka).moved

    def _position(self):
        name, database = self._shop.name, self._shop.db
        (position,) = positions(self._app.client, database.name, name, name, self._kafka)
        return position


@pytest.fixture
def incident(shop):
    return Incident(shop)


def test_each_rebuild_gets_one_redrive(shop, incident):
    for _ in range(2):
        incident.redrive()
        incident.seek(0)
        incident.fail()
        assert incident.state == "waiting"
    assert len(shop.effects) == 2


def test_a_rebuild_that_is_begun_twice_counts(incident):
    incident.redrive()
    incident.seek(0)
    incident.succeed()
    incident.seek(0)
    incident.fail()
    assert incident.state == "waiting"


def test_a_message_that_succeeds_in_the_rebuild_stays_redriven(incident):
    incident.redrive()
    incident.seek(0)
    incident.succeed()
    assert incident.state == "redriven"


def test_a_discarded_message_stays_discarded(incident):
    incident.discard()
    incident.seek(0)
    incident.fail()
    assert incident.state == "discarded"


def test_a_letter_that_is_sent_twice_undoes_no_redrive(incident):
    incident.redrive()
    incident.note_failure()
    assert incident.state == "redriven"
    incident.seek(0)
    incident.fail()
    incident.redrive()
    incident.note_failure()
    assert incident.state == "redriven"


def test_a_redrive_of_an_unverified_message_after_the_seek_still_counts(incident):
    incident.seek(0)
    incident.fail(is_noted=False)
    assert incident.state == "unverified"
    incident.redrive()
    incident.note_failure()
    assert incident.state == "redriven"


def test_a_redrive_that_the_seek_overtakes_still_counts(incident):
    incident.redrive_while(lambda: incident.seek(0))
    incident.fail()
    assert incident.state == "redriven"


def test_a_seek_that_is_taken_back_undoes_no_redrive(incident):
    incident.redrive()
    incident.seek(0)
    incident.seek(1)
    incident.note_failure()  # of the letter from before both
    assert incident.state == "redriven"


def test_a_clock_that_is_ahead_at_the_seek_undoes_no_later_redrive(shop, incident):
    incident.redrive()
    incident.seek(0)
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    shop.db.saferetry_progress.update_one({"next": 0}, {"$set": {"rewound_at": tomorrow}})
    incident.fail()
    assert incident.state == "waiting"
    incident.redrive()
    incident.note_failure()
    assert incident.state == "redriven"


def test_a_seek_that_rewinds_nothing_undoes_no_redrive(shop, incident):
    incident.redrive()
    # As on another cluster, where the same message has the same offset.
    shop.db.saferetry_progress.delete_many({})
    incident.seek(0)
    incident.fail()
    assert incident.state == "redriven"


def test_a_failure_without_a_seek_undoes_no_redrive(shop, incident):
    incident.redrive()
    shop.db.saferetry_progress.update_one({"next": 1}, {"$set": {"next": 0}})
    incident.fail()
    assert incident.state == "redriven"


@pytest.mark.slow
def test_a_pending_letter_goes_to_a_handler_that_has_lost_its_dead_letters(shop):
    produce_singly(shop, [0])
    incident = Incident(shop)
    incident.redrive()
    shop.db.effects.delete_many({})
    incident.seek(0)
    incident.fail(is_noted=False)
    produce_singly(shop, [1])
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    assert shop.effects == ["0", "1"]
    assert incident.state == "redriven"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_rebuild_lacks_no_corrected_message_in_silence(shop, cli, tmp_path, request, kind):
    app = shop.app() if kind == "sync" else request.getfixturevalue("async_app")

    def add(message):
        app.client[shop.db.name].effects.insert_one({"value": message.value()})

    async def add_async(message):
        await app.client[shop.db.name].effects.insert_one({"value": message.value()})

    def states():
        lines = cli(app, "dead-letters list", "--json").stdout.splitlines()
        return [(each["state"], bool(each["corrected"])) for each in map(json.loads, lines)]

    app.topic(shop.name, value=int, dead_letters=shop.dead)(add if kind == "sync" else add_async)
    produce_singly(shop, ["1,000", 3])
    (tmp_path / "value").write_text("1000")
    correction = ("--origin", f"{shop.name}/0/0", "--value-file", tmp_path / "value", "--yes")
    for is_rebuild in False, True:
        if is_rebuild:
            shop.db.effects.delete_many({})
            assert cli(app, "seek", shop.name, "--from", "earliest", "--yes").exit_code == 0
        shop.consume(app)
        assert states() == [("waiting", False)]
        assert "1 dead letter" in cli(app, "status").stdout
        assert cli(app, "dead-letters redrive", *correction).exit_code == 0
        assert states() == [("redriven", True)]
        assert shop.effects == [3, 1000]
