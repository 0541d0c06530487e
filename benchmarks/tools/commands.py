"""The cases of the command line. Each stores what its command works on, and returns its words."""

import datetime as dt
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock
from uuid import uuid4

import pymongo
from typer.testing import CliRunner

from benchmarks.redrive import leave_letters
from benchmarks.workloads import PARTITIONS
from saferetry import App, MongoClient
from saferetry._tools.cli.main import app as command_line
from tests.support.broker import Broker

APP = "benchmarks.tools.service:app"


@dataclass(frozen=True)
class Site:
    """The servers, and the name of one run's app, database and topic."""

    broker: Broker
    uri: str
    admin: pymongo.MongoClient
    name: str

    @property
    def kafka(self) -> list[str]:
        return ["--kafka", self.broker.address]

    @property
    def database_uri(self) -> str:
        return self.uri.replace("/?", f"/{self.name}?")

    def fill_topic(self, messages: int, partitions: int = 1) -> None:
        """Create the topic with so many messages in each partition, and its dead-letter topic."""
        self.broker.create_topic(self.name, partitions)
        for partition in range(partitions):
            values = (json.dumps({"order": str(uuid4())}).encode() for _ in range(messages))
            self.broker.produce_many(self.name, values, partition=partition)
        self.broker.create_topic(f"{self.name}.dead")

    def store_offsets(self) -> None:
        """Store the app's offsets, at the start of the topic."""
        with MongoClient(self.uri, socketTimeoutMS=60_000) as client:
            app = App(self.name, client, database=self.name)
            app.topic(self.name)(lambda message: None)
            words = ["seek", "subject:app", self.name, *self.kafka, "--from", "earliest", "--yes"]
            with mock.patch.dict(sys.modules, subject=SimpleNamespace(app=app)):
                CliRunner().invoke(command_line, words, catch_exceptions=False)

    def store_calls(self, count: int) -> list[str]:
        """Copy the record and the after-commit call of one refund, and return the keys."""
        with MongoClient(self.uri, socketTimeoutMS=60_000) as client:
            app = App(self.name, client, database=self.name)
            send = app.after_commit(name="send_receipt")(lambda order, address, *, cents: None)

            @app.once(key="refund_id", name="refund")
            def refund(refund_id):
                send(refund_id, "søren.kierkegaard@example.com", cents=1250)
                return {"state": "refunded", "cents": 1250}

            refund(str(uuid4()))
        database = self.admin[self.name]
        record = database.saferetry_records.find_one_and_delete({})
        call = database.saferetry_outbox.find_one_and_delete({}, {"_id": False, "due": False})
        call |= {"parked": dt.datetime.now(dt.UTC), "attempts": 12, "error": "SMTPDataError"}
        call["reason"] = "(452, b'4.3.1 Insufficient system storage, please try again later today')"
        keys = [str(uuid4()) for _ in range(count)]
        database.saferetry_records.insert_many(
            {**record, "_id": {**record["_id"], "key": key}} for key in keys
        )
        database.saferetry_outbox.insert_many({**call, "id": key} for key in keys)
        return keys


class Case(NamedTuple):
    """A command, which must end with `status` and print `proof`. Its `{size}` is filled in."""

    usual_size: int
    prepare: Callable[[Site, int], list[str]]
    proof: str
    status: int = 0


def records(verb: str, *options: str, site: Site, size: int) -> list[str]:
    return ["records", verb, APP, "refund", *site.store_calls(size), *options]


def unknown_records(site: Site, size: int) -> list[str]:
    site.store_calls(size)
    return ["records", "show", APP, "refund", *(uuid4().hex for _ in range(size))]


def positions(site: Site, size: int) -> list[str]:
    leave_letters(site.broker, site.admin, site.name, size)
    origins = (f"{site.name}/{each % PARTITIONS}/{each // 2}" for each in range(size))
    return ["records", "show", APP, "on_order", *origins]


def calls(verb: str, *options: str, site: Site, size: int) -> list[str]:
    site.store_calls(size)
    return ["calls", verb, APP, *options]


def letters(verb: str, *options: str, site: Site, size: int) -> list[str]:
    leave_letters(site.broker, site.admin, site.name, size)
    return ["dead-letters", verb, APP, *site.kafka, *options]


def named_letters(site: Site, size: int) -> list[str]:
    origins = (f"{site.name}/{each % PARTITIONS}/{each // PARTITIONS}" for each in range(size))
    return letters("discard", *origins, "--yes", site=site, size=10 * size)


def status_of_failures(site: Site, size: int) -> list[str]:
    site.broker.create_topic(site.name, PARTITIONS)
    leave_letters(site.broker, site.admin, site.name, size)
    site.store_calls(size)
    return ["status", APP, *site.kafka]


def status_of_partitions(site: Site, size: int) -> list[str]:
    site.fill_topic(5, size)
    site.store_offsets()
    return ["status", APP, *site.kafka]


def doctor(*options: str, site: Site, size: int) -> list[str]:
    site.store_calls(size)
    return ["doctor", site.database_uri, *site.kafka, *options]


def seek(*options: str, site: Site, size: int) -> list[str]:
    site.fill_topic(5, size)
    site.store_offsets()
    return ["seek", APP, site.name, *site.kafka, *options]


def skip(site: Site, size: int) -> list[str]:
    site.fill_topic(size)
    site.store_offsets()
    through = ["--partition", "0", "--through", str(size - 1)]
    return ["skip", APP, site.name, *site.kafka, *through, "--yes"]


def run(site: Site, size: int) -> list[str]:
    site.fill_topic(size)
    site.broker.produce(site.name, b"stop")
    site.store_offsets()
    return ["run", APP, *site.kafka]


def given(prepare: Callable[..., list[str]], *words: str) -> Callable[[Site, int], list[str]]:
    return lambda site, size: prepare(*words, site=site, size=size)


CASES = {
    "records forget: keys": Case(100, given(records, "forget", "--yes"), "deleted: {size}."),
    "records show: keys": Case(100, given(records, "show"), "completed"),
    "records show: unknown keys": Case(100, unknown_records, "unknown"),
    "records show: positions": Case(40, positions, "failed"),
    "calls list: calls": Case(200, given(calls, "list"), "calls: {size:,}."),
    "calls list --json: calls": Case(200, given(calls, "list", "--json"), "SMTPDataError"),
    "calls retry: calls": Case(200, given(calls, "retry", "--all", "--yes"), "released: {size:,}."),
    "calls discard: calls": Case(
        200, given(calls, "discard", "--all", "--yes"), "discarded: {size:,}."
    ),
    "dead-letters list: letters": Case(200, given(letters, "list"), "{size} waiting"),
    "dead-letters show: letters": Case(200, given(letters, "show"), "{size} waiting"),
    "dead-letters redrive: letters": Case(
        200, given(letters, "redrive", "--yes"), "{size} redriven"
    ),
    "dead-letters discard: letters": Case(
        200, given(letters, "discard", "--all", "--yes"), "{size} discarded"
    ),
    "dead-letters discard: origins, a tenth of all": Case(20, named_letters, "{size} discarded"),
    "skip: messages": Case(10, skip, "Skipped {size} messages"),
    "seek: partitions": Case(2, given(seek, "--from", "latest", "--yes"), "continues at offset 5"),
    "status: partitions": Case(2, status_of_partitions, "LAG"),
    "status: letters and calls": Case(200, status_of_failures, "parked", status=1),
    "doctor --facts: records and calls": Case(200, given(doctor, "--facts"), "parked", status=1),
    "run: messages": Case(200, run, "stop"),
}
