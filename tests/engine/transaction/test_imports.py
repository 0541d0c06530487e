"""A module that a handler loads runs outside its transaction, as after an eager import."""

import importlib
import importlib.machinery
import importlib.util
import runpy
import sys
import textwrap
import types
from contextvars import Context

import pytest

from saferetry import App, MongoClient
from saferetry.testing import MockClient, feed_async
from tests.support import random_name
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import sync_only

SEED = "db.counters.update_one({'_id': 'invoice'}, {'$setOnInsert': {'n': 1000}}, upsert=True)"


@pytest.fixture
def new_module(tmp_path, monkeypatch):
    """Return a function that writes a module, which can use the given names, and names it."""
    monkeypatch.syspath_prepend(tmp_path)
    created = []

    def write(source, **names):
        name = random_name("module").replace("-", "_")
        shared = types.ModuleType(f"{name}_names")
        vars(shared).update(names)
        monkeypatch.setitem(sys.modules, shared.__name__, shared)
        text = f"from {shared.__name__} import *\n{textwrap.dedent(source)}"
        (tmp_path / f"{name}.py").write_text(text)
        importlib.invalidate_caches()
        created.append(name)
        return name

    yield write
    for name in created:
        sys.modules.pop(name, None)


@pytest.fixture
def sync_db(service, mongod):
    """The database for a module's top level, which cannot await: the app's own, if it is sync."""
    if service.api.is_async:
        with MongoClient(mongod.uri, socketTimeoutMS=30_000) as client:
            yield client[service.db.name]
    else:
        yield service.db


@pytest.fixture
def counters(new_module, sync_db):
    """The name of a module that seeds a counter."""
    return new_module(SEED, db=sync_db)


async def next_number(service):
    counter = service.db.counters.find_one_and_update(
        {"_id": "invoice"}, {"$inc": {"n": 1}}, upsert=True, return_document=True
    )
    return (await done(counter))["n"]


async def roll_back_after(service, action):
    """Call a function in a handler that then fails."""

    @service.once()
    async def handle(key):
        action()
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(handle("k"))


@pytest.mark.both_runners
async def test_a_seed_survives_the_rollback_of_the_attempt_that_loads_it(service, counters):
    @service.once(retry_on=HandlerError)
    async def invoice(key):
        importlib.import_module(counters)
        number = await next_number(service)
        if service.runs == 1:
            raise HandlerError
        return number

    assert await done(invoice("k")) == 1001
    module = sys.modules[counters]
    assert type(module.__loader__) is importlib.machinery.SourceFileLoader
    assert module.__spec__.loader is module.__loader__


async def test_a_handler_that_has_begun_reads_what_the_module_has_written(service, counters):
    service.plain_db.create_collection("counters")

    @service.once()
    async def invoice(key):
        await service.insert(key)
        importlib.import_module(counters)
        return await done(service.db.counters.find_one())

    assert await done(invoice("k")) == {"_id": "invoice", "n": 1000}
    assert (service.runs, service.stored()) == (1, ["k"])


async def test_a_module_that_does_not_write_costs_no_command(service, new_module, sync_db):
    name = new_module("db.settings.find_one()", db=sync_db)

    @service.once()
    async def handle(key):
        await service.insert(key)
        importlib.import_module(name)

    await done(handle("k"))
    assert [each["insert"] for each in service.log.commands("insert")].count("c") == 1


async def test_a_handler_sees_a_seed_that_another_worker_has_just_made(service, counters):
    service.plain_db.create_collection("counters")
    other_worker = Context()

    @service.once()
    async def invoice(key):
        await service.insert(key)
        other_worker.run(service.plain_db.counters.insert_one, {"_id": "invoice", "n": 1000})
        importlib.import_module(counters)  # whose seed now changes nothing
        await done(service.db.counters.update_one({"_id": "invoice"}, {"$inc": {"n": 1}}))

    await done(invoice("k"))
    assert (service.runs, service.stored("n", "counters")) == (1, [1001])


@pytest.mark.slow
async def test_a_module_may_write_a_document_that_the_handler_has_locked(
    service, new_module, sync_db
):
    service.plain_db.counters.insert_one({"_id": "invoice", "n": 0})
    name = new_module("db.counters.update_one({}, {'$max': {'n': 1000}})", db=sync_db)

    @service.once()
    async def invoice(key):
        number = await next_number(service)
        importlib.import_module(name)
        return number

    assert await done(invoice("k")) == 1001


@pytest.mark.usefixtures("whole_batches")
async def test_an_import_leaves_a_batchs_writes_in_their_buffer(service, counters):
    runs = []

    async def handle(message):
        runs.append(message.offset())
        await service.insert(message.offset())
        importlib.import_module(counters)

    service.app.topic("t", buffer_writes=True)(service.api.function(handle))
    await feed_async(service.app, "t", b"", b"", b"")
    inserts = [each for each in service.log.commands("insert") if each["insert"] == "c"]
    assert (runs, len(inserts)) == ([0, 1, 2], 1)
    assert (service.stored(), service.stored("n", "counters")) == ([0, 1, 2], [1000])


@sync_only
async def test_a_handler_that_a_module_calls_still_rolls_back(service, new_module):
    @service.once()
    async def fail(key):
        await service.insert(key)
        raise HandlerError

    source = "import contextlib\nwith contextlib.suppress(Error): fail(__name__)"
    eager, lazy = (new_module(source, fail=fail, Error=HandlerError) for _ in range(2))
    importlib.import_module(eager)
    await roll_back_after(service, lambda: importlib.import_module(lazy))
    assert (service.runs, service.stored()) == (3, [])


def run_private_copy(name):
    spec = importlib.util.find_spec(name)
    spec.loader.exec_module(importlib.util.module_from_spec(spec))


def run_text(name):
    exec(importlib.util.find_spec(name).loader.get_source(name), {"__name__": name})


@sync_only
@pytest.mark.parametrize("run", [runpy.run_module, run_text, run_private_copy])
async def test_code_that_a_rerun_repeats_is_rolled_back(service, counters, run):
    await roll_back_after(service, lambda: run(counters))
    assert service.log.sends("update") == 1
    assert service.stored(collection="counters") == []


@sync_only
async def test_a_reload_is_rolled_back(service, new_module):
    module = importlib.import_module(new_module("db.c.insert_one({})", db=service.db))
    await roll_back_after(service, lambda: importlib.reload(module))
    assert (service.log.sends("insert"), len(service.stored())) == (2, 1)


class OldFinder:
    """Has no `find_spec`."""


class AskingFinder:
    """Asks all the other finders, as those of tracing libraries do."""

    def find_spec(self, name, path=None, target=None):
        others = (each for each in sys.meta_path if each is not self)
        return next(filter(None, (each.find_spec(name, path, target) for each in others)), None)


@pytest.mark.parametrize("finder", [OldFinder, AskingFinder])
@pytest.mark.parametrize("is_first", [True, False])
def test_other_finders_keep_working(new_module, monkeypatch, finder, is_first):
    app = App(random_name("app"), MockClient("mongodb://localhost/shop"))
    counters = new_module(SEED, db=app.client.shop)
    finders = list(sys.meta_path)
    finders.insert(0 if is_first else finders.index(importlib.machinery.PathFinder), finder())
    monkeypatch.setattr(sys, "meta_path", finders)

    @app.once(key="key")
    def handle(key):
        importlib.import_module(counters)
        importlib.import_module("no_such_module")

    with pytest.raises(ModuleNotFoundError, match="no_such_module"):
        handle("k")
    assert app.client.shop.counters.find_one()["n"] == 1000


async def test_a_cached_spec_can_be_looked_up_again_and_again(service, counters, monkeypatch):
    spec = importlib.util.find_spec(counters)
    finder = types.SimpleNamespace(find_spec=lambda name, *_: spec if name == counters else None)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), finder)

    def probe_and_import():
        for _ in range(sys.getrecursionlimit()):
            assert importlib.util.find_spec(counters) is spec
        importlib.import_module(counters)

    await roll_back_after(service, probe_and_import)
    assert service.stored("n", "counters") == [1000]
    assert type(spec.loader) is importlib.machinery.SourceFileLoader


async def test_a_modules_warning_points_at_its_importer(service, new_module):
    name = new_module("import warnings\nwarnings.warn('moved', DeprecationWarning, stacklevel=2)")
    with pytest.warns(DeprecationWarning, match="moved") as caught:
        await roll_back_after(service, lambda: __import__(name))
    assert caught[0].filename == __file__
