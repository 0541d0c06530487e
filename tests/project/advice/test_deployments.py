"""What the manual says about deploying a new setting, field or name is true."""

import datetime as dt
from contextlib import ExitStack
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from pydantic import BaseModel

from saferetry import App, MongoClient, Settings
from saferetry.testing import make_message
from tests.support.manual import BLOCK, ROOT
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import text_of
from tests.worker.outbox.running import running


@pytest.fixture
def database(admin, database_name):
    return admin[database_name]


@pytest.fixture
def deploy(mongod, database_name):
    """Creates the app with a client of its own, as a release does in its process."""
    with ExitStack() as clients:

        def create(**settings):
            client = MongoClient(mongod.uri, saferetry=Settings(**settings))
            return App("shop", clients.enter_context(client), database=database_name)

        yield create


def pay(app, database, order):
    @app.once(key="order", name="pay")
    def insert(order):
        app.client[database.name].payments.insert_one({"order": order})

    insert(order)


def extend_records(mongod, database):
    page = (ROOT / "docs/operations.md").read_text(encoding="utf-8")
    (script,) = [text for _, _, text in BLOCK.findall(page) if "update_many" in text]
    script = script.replace("localhost:27017", f"127.0.0.1:{mongod.port}")
    exec(script.replace("client.shop.", f"client.{database.name}."), {})


def test_the_documented_update_extends_the_existing_records(deploy, database, mongod):
    records = database.saferetry_records
    for days in (14, 30, 90):
        pay(deploy(keep_days=days), database, days)
    now = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    records.insert_one({"_id": "of release 0.3", "expires": now + dt.timedelta(days=1)})
    records.insert_one({"_id": "marker", "at": now})

    def lifetimes():
        found = records.find({"created": {"$exists": True}}).sort("_id")
        return [(each["expires"] - each["created"]).days for each in found]

    assert lifetimes() == [14, 30, 90]
    for _ in range(2):
        extend_records(mongod, database)
        assert lifetimes() == [30, 30, 90]
    assert records.find_one("of release 0.3")["expires"] > now + dt.timedelta(days=29)
    assert "expires" not in records.find_one("marker")
    pay(deploy(keep_days=30), database, 14)
    assert database.payments.count_documents({}) == 3


def test_the_doctor_promises_the_retention_only_for_new_records(
    deploy, database, mongod, monkeypatch
):
    pay(deploy(keep_days=14), database, 7)
    monkeypatch.setenv("SAFERETRY_KEEP_DAYS", "30")
    result = run_cli("doctor", mongod.uri.replace("/?", f"/{database.name}?"))
    assert "new ones are retained for 30 days" in text_of(result)


class OldModel(BaseModel):
    to: str


class StrictOldModel(BaseModel, extra="forbid"):
    to: str


class NewModel(BaseModel):
    to: str
    language: str = "en"


@dataclass
class OldDataclass:
    to: str


@dataclass
class NewDataclass:
    to: str
    language: str = "en"


class Release:
    """An app whose after-commit function takes a `mail_class`, and notes each mail's language."""

    def __init__(self, app, mail_class):
        self.sent = []
        self._app = app

        def send(mail):
            self.sent.append(getattr(mail, "language", None))

        send.__annotations__ = {"mail": mail_class}
        send_later = app.after_commit(send)

        @app.once(key="to", name=f"order with {mail_class.__name__}")
        def order(to, **fields):
            send_later(mail_class(to=to, **fields))

        self.order = order

    async def work_until(self, condition):
        service = SimpleNamespace(app=self._app, db=self._app.client.admin)
        async with running(service) as wait_for:
            await wait_for(condition)


@pytest.mark.parametrize(
    ("old_class", "new_class", "waiting"),
    [(OldModel, NewModel, ["de"]), (OldDataclass, NewDataclass, ["de", "en"])],
)
async def test_a_new_field_arrives_only_once_the_workers_have_it(
    deploy, database, old_class, new_class, waiting
):
    def is_empty():
        return outbox.find_one() is None

    def has_tried_all():
        return outbox.find_one({"error": {"$ne": "StoredValueError"}}) is None

    outbox = database.saferetry_outbox
    old, new = Release(deploy(), old_class), Release(deploy(), new_class)
    new.order("too early", language="de")
    new.order("during the first deployment")
    await old.work_until(has_tried_all)
    assert old.sent == [None] * (2 - len(waiting))  # a model tells a default from a given value

    old.order("also during the first deployment")
    new.order("in the second deployment", language="de")
    await new.work_until(is_empty)
    assert sorted(new.sent) == sorted([*waiting, "de", "en"])


async def test_a_model_that_forbids_extra_fields_leaves_the_call_to_a_new_worker(deploy, database):
    outbox = database.saferetry_outbox
    old, new = Release(deploy(), StrictOldModel), Release(deploy(), NewModel)
    new.order("ada", language="de")
    await old.work_until(lambda: outbox.find_one({"error": "StoredValueError"}))
    await new.work_until(lambda: outbox.find_one() is None)
    assert (old.sent, new.sent) == ([], ["de"])


def test_the_direct_calls_of_a_topics_handler_are_recorded_under_its_name(deploy, database):
    message = make_message(b"7", topic="orders")
    for name in ("add", "add", "renamed"):
        app = deploy()

        def handler(_message, app=app, name=name):
            app.client[database.name].effects.insert_one({"by": name})

        handler.__name__ = handler.__qualname__ = name
        app.topic("orders")(handler)(message)
    assert sorted(each["by"] for each in database.effects.find()) == ["add", "renamed"]
