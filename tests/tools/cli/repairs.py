"""A topic with a key, whose releases a test runs and then repairs."""

import json

import pytest
from pydantic import BaseModel

from saferetry._worker.consumer.admin.repair import Repair
from saferetry.errors import SafeRetryError
from tests.tools.cli.shop_commands import text_of


class Movement(BaseModel):
    id: str
    units: int = 1


class Stockroom:
    """Each event that takes effect leaves a document with its ID and the release."""

    def __init__(self, shop, cli):
        self.shop = shop
        self.cli = cli
        self.app = None
        self.deploy("bad")

    def deploy(self, release, *, fails=(), model=Movement, **options):
        """Give the workers and the operator a new app, whose handler raises for some IDs."""
        self.app = app = self.shop.app()
        options = {"key": "movement.id", "same": (), "dead_letters": self.shop.dead} | options

        @app.topic(self.shop.name, **options)
        def apply_movement(movement: model):
            if movement.id in fails:
                raise KeyError(movement.id)
            self.book(movement.id, release)

    def book(self, event, release):
        self.app.client[self.shop.db.name].effects.insert_one({"id": event, "release": release})

    def send(self, events, partition=0):
        """Produce each event in a batch of its own, so that Tansu reports the right end."""
        for event in events:
            self.shop.produce([json.dumps({"id": event})], partition)

    def work(self):
        self.shop.consume(self.app)

    def seek(self, *options, answer=""):
        return self.cli(self.app, "seek", self.shop.name, *options, answer=answer)

    def dry_run(self, *options):
        """Return the messages that have taken effect."""
        result = self.seek(*options, "--forget-keys", "--dry-run", "--json")
        assert result.exit_code == 0, text_of(result)
        return [json.loads(line) for line in result.stdout.splitlines()]

    def undo(self, *options):
        """Delete the effects of the messages that the dry run lists, and return their keys."""
        keys = [each["key"] for each in self.dry_run(*options)]
        self.shop.db.effects.delete_many({"id": {"$in": keys}})
        return keys

    def forget(self, *options):
        """Run the command, and return what it has printed."""
        result = self.seek(*options, "--forget-keys", "--yes")
        assert result.exit_code == 0, text_of(result)
        return text_of(result)

    def interrupt(self, *options):
        """Let the command fail before it has deleted a record."""

        def fail(*_arguments):
            raise SafeRetryError("interrupted")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Repair, "_delete", fail)
            assert "interrupted" in text_of(self.seek(*options, "--forget-keys", "--yes"))

    def letters(self):
        lines = self.cli(self.app, "dead-letters list", "--json").stdout.splitlines()
        return [json.loads(line)["state"] for line in lines]

    @property
    def effects(self):
        return sorted(f"{each['id']} {each['release']}" for each in self.shop.db.effects.find())

    @property
    def keys(self):
        return sorted(each["_id"]["key"] for each in self.shop.db.saferetry_records.find())

    @property
    def stored(self):
        """Everything that a repair changes."""
        offsets = self.shop.db.saferetry_progress.find({"next": {"$exists": True}})
        return self.keys, offsets.to_list()


@pytest.fixture
def room(shop, cli):
    return Stockroom(shop, cli)


@pytest.fixture
def two_partitions(open_shop, cli):
    return Stockroom(open_shop(partitions=2), cli)
