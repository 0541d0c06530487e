"""A handler that skips a write for the IDs in a set in memory is refused when it is decorated."""

import ast
import importlib.util
import re
import sys
import textwrap
from contextvars import Context
from pathlib import Path

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient, MockClient
from tests.support import random_name
from tests.support.driving import done

PRELUDE = """
import collections, contextlib, logging, threading
from dataclasses import dataclass, field
import saferetry
from pymongo import UpdateOne
log, lock = logging.getLogger(__name__), threading.Lock()
seen = set()
"""
# In these programs, `DEF` and `AWAIT` stand for what a sync or an async handler needs.
WRITE = "AWAIT db.accounts.update_one({'_id': 1}, {'$inc': {'n': 1}})"


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports a program, and gives it `app` and `db`."""

    def load_program(source, app, *, is_async, **names):
        text = (PRELUDE + textwrap.dedent(source)).replace("WRITE", WRITE)
        text = text.replace("DEF", "async def" if is_async else "def")
        path = tmp_path / f"{random_name('program').replace('-', '_')}.py"
        path.write_text(text.replace("AWAIT ", "await " if is_async else ""))
        spec = importlib.util.spec_from_file_location(path.stem, path)
        module = importlib.util.module_from_spec(spec)
        vars(module).update(app=app, db=app.client.get_default_database(), **names)
        monkeypatch.setitem(sys.modules, path.stem, module)
        spec.loader.exec_module(module)
        return module

    return load_program


@pytest.fixture(params=[MockClient, AsyncMockClient], ids=["sync", "async"])
def define(request, load):
    """Return a function that imports a program with an in-memory client."""
    app = App(random_name("app"), request.param("mongodb://localhost/shop"))
    is_async = request.param is AsyncMockClient
    return lambda source, **names: load(source, app, is_async=is_async, **names)


def handler(body, before=""):
    """Return a program whose handler has this body."""
    indented = textwrap.indent(textwrap.dedent(body).strip(), "    ")
    return f"{textwrap.dedent(before)}\n@app.once(key='key')\nDEF pay(key, event):\n{indented}\n"


def method(body, members="def __init__(self): self.seen = set()", header="class Shop:"):
    """Return a program whose handler is a method with this body."""
    function = handler(body, members).replace("(key, event)", "(self, key, event)")
    return f"{header}\n{textwrap.indent(function, '    ')}"


GUARD = "if event in seen: return\nseen.add(event)\n"
OWN_GUARD = GUARD.replace("seen", "self.seen")
FAILS_ONCE = "if event not in seen:\n  seen.add(event)\n  WRITE\n  raise KeyError\n"

LOSING = {
    "an early return": handler(f"{GUARD}WRITE"),
    "an addition after the write": handler("if event in seen: return\nWRITE\nseen.add(event)"),
    "a negated test": handler("if event not in seen:\n  WRITE\n  seen.add(event)"),
    "an else": handler("if event in seen: log.info('again')\nelse:\n  seen.add(event)\n  WRITE"),
    "a loop": handler("for x in event:\n  if x in seen: continue\n  seen.add(x)\n  WRITE"),
    "a lock": handler(f"with lock:\n{textwrap.indent(GUARD, '  ')}WRITE"),
    "a try": handler(f"{GUARD}try: WRITE\nexcept KeyError: raise ValueError"),
    "a raise that is caught": handler(
        f"{GUARD}try:\n  WRITE\n  raise KeyError\nexcept KeyError: pass"
    ),
    "a raise that is caught around the guard": handler(
        f"try:\n{textwrap.indent(FAILS_ONCE, '  ')}except KeyError: pass"
    ),
    "a raise that is suppressed": handler(
        f"with contextlib.suppress(KeyError):\n{textwrap.indent(FAILS_ONCE, '  ')}"
    ),
    "a raise after a return": handler(f"{GUARD}WRITE\nif event: return\nraise KeyError"),
    "a raise under a condition": handler(f"{GUARD}WRITE\nif not event: raise KeyError"),
    "an optional ID": handler(
        "if event and event in seen: return\nWRITE\nif event: seen.add(event)"
    ),
    "a dict": handler("if event in at: return\nat[event] = 1\nWRITE", "at = {}"),
    "a deque": handler(
        "if event in last: return\nlast.append(event)\nWRITE", "last = collections.deque(maxlen=9)"
    ),
    "a limited size": handler(f"{GUARD}if len(seen) > 999: seen.clear()\nWRITE"),
    "a set below the handler": handler(f"{GUARD}WRITE".replace("seen", "ids")) + "ids = set()",
    "a helper that writes": handler(f"{GUARD}AWAIT credit()", "DEF credit(): WRITE"),
    "a validation before the write": handler(
        "if event in seen: return\nif not event: return\nWRITE\nseen.add(event)"
    ),
    "a bulk write": handler(f"{GUARD}AWAIT db.c.bulk_write([UpdateOne(event, event)])"),
    "an attribute": method(f"{OWN_GUARD}WRITE"),
    "a dataclass's field": method(
        f"{OWN_GUARD}WRITE", "seen: set = field(default_factory=set)", "@dataclass\nclass Shop:"
    ),
    "a topic": f"@app.topic('t')\nDEF pay(event):\n{textwrap.indent(GUARD, '  ')}  WRITE",
}

CORRECT = {
    "a warning beside a branch that writes": handler("""
        if event == "paid":
            WRITE
        elif event not in seen:
            seen.add(event)
            report_unknown(event)
    """),
    "a test that fails once": handler(f"{FAILS_ONCE}WRITE"),
    "a test that fails once under a lock": handler(
        f"with lock:\n{textwrap.indent(FAILS_ONCE, '  ')}"
    ),
    "a test that fails once and then returns": handler(f"{GUARD}WRITE\nraise KeyError"),
    "an alert after the write": handler(f"WRITE\n{GUARD}page_operator(event)"),
    "an alert as the only work": handler(f"{GUARD}page_operator(event)"),
    "a local set": handler(f"seen = set()\n{GUARD}WRITE"),
    "a parameter": handler("if key in event: return\nevent.add(key)\nWRITE", "event = set()"),
    "an in-flight set": handler(f"{GUARD}try: WRITE\nfinally: seen.discard(event)"),
    "an in-flight set that a helper releases": handler(
        f"{GUARD}try: WRITE\nfinally: release(seen, event)"
    ),
    "a set that a helper clears": handler(f"start()\n{GUARD}WRITE", "def start(): seen.clear()"),
    "a global that is renewed": handler(f"global seen\nseen = set()\n{GUARD}WRITE"),
    "an attribute that another method renews": method(
        f"start(shop)\n{OWN_GUARD}WRITE",
        "def __init__(self): self.seen = set()\ndef begin(self): self.seen = set()",
    ),
    "an attribute that an inherited method renews": method(f"self.begin()\n{OWN_GUARD}WRITE"),
    "a tuple assignment": method(f"self.seen, self.rows = set(), []\n{OWN_GUARD}WRITE"),
    "a model that is loaded again": method(
        "self.refresh_from_db()\nif event not in self.tags:\n  self.tags.append(event)\n  WRITE",
        "def __init__(self): self.tags = []",
    ),
    "another store's bulk write": handler(f"WRITE\n{GUARD}search.bulk_write([event])"),
    "only another store's bulk write": handler(f"{GUARD}search.bulk_write([event])"),
    "a write to another cluster": handler(f"WRITE\n{GUARD}AWAIT archive.c.insert_one(event)"),
    "a set that is stored in MongoDB": handler(
        f"{GUARD}WRITE".replace("seen", "ids"), "class StoredSet: ...\nids = StoredSet()"
    ),
    "an imported set with the name of another function's list": handler(
        f"{GUARD}WRITE".replace("seen", "environ"),
        "from os import environ\ndef report(): environ = []",
    ),
    "an injected set with the name of another function's list": (
        "def report(): members = []\ndef register(members):"
        + textwrap.indent(handler(f"{GUARD}WRITE".replace("seen", "members")), "    ")
        + "    return pay\npay = register(imported)"
    ),
    "a hit that writes too": handler(
        "if event in seen:\n  WRITE\n  return\nseen.add(event)\nWRITE"
    ),
    "a hit that the database confirms": handler(
        "if AWAIT db.c.find_one(event) and event in seen: return\nseen.add(event)\nWRITE"
    ),
    "a cache of reads": handler(
        "if event not in rates: rates[event] = AWAIT db.rates.find_one(event)\nWRITE", "rates = {}"
    ),
    "a cache of valid items, and a write for the others": handler("""
        if event not in seen:
            if not AWAIT db.shops.find_one(event):
                WRITE
                return
            seen.add(event)
        AWAIT db.orders.insert_one({})
    """),
    "a cache of items that an update has not matched": handler(
        "if event in seen: return\nresult = WRITE\nif result.matched_count: return\nseen.add(event)"
    ),
    "a write only if the addition is not reached": handler("""
        if event in seen: return
        try:
            AWAIT db.accounts.find(event).next()
            seen.add(event)
            return
        except StopIteration: pass
        WRITE
    """),
    "a miss that returns before the write of a hit": handler(
        "if event not in seen:\n  seen.add(event)\n  WRITE\n  return\nWRITE"
    ),
    "a set that its own module may clear": handler(
        f"start_batch()\n{GUARD}WRITE".replace("seen", "imported")
    ),
    "an in-flight set that an inherited method releases": method(
        f"{OWN_GUARD}try: WRITE\nfinally: self.release(event)"
    ),
    "a set that is cleared under another name": handler(f"ids = seen\nids.clear()\n{GUARD}WRITE"),
    "a list of sets that are cleared": handler(
        f"for each in caches: each.clear()\n{GUARD}WRITE", "caches = [seen]"
    ),
    "a set that is cleared unless it is empty": handler(
        f"if len(seen) > 0: seen.clear()\n{GUARD}WRITE"
    ),
    "a file that is saved once": handler(f"{GUARD}thumbnail(event).save(event)"),
    "only another store's upsert": handler(f"{GUARD}vectors.upsert(event)"),
    "a write to another cluster beside an ODM's": handler(
        f"AWAIT Payment(event).save()\n{GUARD}AWAIT archive.c.insert_one(event)"
    ),
    "a write to another cluster beside a helper's": handler(
        f"AWAIT credit()\n{GUARD}AWAIT archive.c.insert_one(event)", "DEF credit(): WRITE"
    ),
    "a helper that writes outside the transaction": handler(
        f"{GUARD}AWAIT audit()", "DEF audit():\n  with saferetry.outside_transaction(): WRITE"
    ),
    "a write outside the transaction": handler(
        f"{GUARD}with saferetry.outside_transaction(): WRITE"
    ),
    "a topic without a transaction": LOSING["a topic"].replace("'t'", "'t', transaction=False"),
    "no source": f"exec({LOSING['an early return'].replace('WRITE', 'db.c.insert_one({})')!r})",
}


@pytest.mark.parametrize("case", LOSING)
def test_a_handler_that_would_lose_a_write_is_refused(define, case):
    with pytest.raises(ConfigurationError, match="skips a write if"):
        define(LOSING[case])


@pytest.mark.parametrize("case", CORRECT)
def test_a_correct_handler_is_accepted(define, case):
    program = define(CORRECT[case], imported=set())
    assert "decorated by saferetry" in repr(getattr(program, "Shop", program).pay)


def test_the_error_names_the_line(define):
    with pytest.raises(ConfigurationError) as raised:
        define(method(f"log.info('begin')\n{OWN_GUARD}WRITE"))
    path, line = re.search(r"\((\S+), line (\d+)\)", str(raised.value)).groups()
    assert (
        Path(path).read_text().splitlines()[int(line) - 1].strip()
        == "if event in self.seen: return"
    )


def test_the_check_neither_loads_a_lazy_module_nor_touches_an_object(define, tmp_path, monkeypatch):
    touched = []

    class Touchy:
        def __getattribute__(self, name):
            touched.append(name)
            return object.__getattribute__(self, name)

    (tmp_path / "heavy.py").write_text("raise AssertionError('it was loaded')")
    spec = importlib.util.spec_from_file_location("heavy", tmp_path / "heavy.py")
    spec.loader = importlib.util.LazyLoader(spec.loader)
    heavy = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(heavy)
    lazy_class = type(heavy)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "heavy", heavy)
        define(handler(f"{GUARD}WRITE".replace("seen", "touchy")), touchy=Touchy())
    assert (type(heavy), touched) == (lazy_class, [])


def test_a_large_module_is_parsed_once_for_all_its_handlers(define, monkeypatch):
    parsed = []
    parse = ast.parse
    monkeypatch.setattr(ast, "parse", lambda text: parsed.append(len(text)) or parse(text))
    one = handler(f"{GUARD}WRITE")
    handlers = "".join(one.replace("pay", f"pay_{number}") for number in range(50))
    program = define(f"{handlers}def start(): seen.clear()")
    assert 0 < sum(parsed) <= 2 * len(Path(program.__file__).read_text())


async def contend(service, call):
    """Make 40 calls from four threads or tasks."""

    async def work(worker):
        for number in range(10):
            await done(call(10 * worker + number))

    await service.api.run_concurrently(work, 4)


@pytest.fixture
def disturb(service):
    """Return a function that changes what a handler has read, once for each key."""
    service.plain_db.accounts.insert_one({"_id": 1, "n": 0})
    service.plain_db.noise.insert_many({"_id": key, "n": 0} for key in range(40))
    disturbed = set()

    def change(key):
        if key not in disturbed:
            disturbed.add(key)
            Context().run(service.plain_db.noise.update_one, {"_id": key}, {"$inc": {"n": 1}})

    return change


CONFLICT = """
AWAIT db.noise.find_one({'_id': key})
disturb(key)
AWAIT db.noise.update_one({'_id': key}, {'$inc': {'n': 1}})
"""


async def test_making_the_id_the_key_gives_exact_data(service, load, disturb):
    def define(source):
        return load(source, service.app, is_async=service.api.is_async, disturb=disturb)

    original = handler(f"{GUARD}WRITE{CONFLICT}")
    with pytest.raises(ConfigurationError, match="delete seen and make that ID the handler's key="):
        define(original)
    pay = define(re.sub(r".*seen.*\n", "", original).replace("key='key'", "key='event'")).pay
    await contend(service, lambda number: pay(number % 20, number % 20))  # each comes twice
    assert service.stored("n", "accounts") == [20]


async def test_adding_the_item_on_commit_gives_exact_data(service, load, disturb):
    def define(source):
        return load(source, service.app, is_async=service.api.is_async, disturb=disturb)

    upsert = "AWAIT db.c.update_one({'_id': event}, {'$setOnInsert': {'n': 0}}, upsert=True)"
    original = handler(f"if event not in seen:\n  seen.add(event)\n  {upsert}\nWRITE{CONFLICT}")
    with pytest.raises(ConfigurationError) as raised:
        define(original)
    remedy = re.search(r"replace the addition with (.*?\))", str(raised.value))[1]
    program = define(original.replace("seen.add(event)", remedy))
    await contend(service, lambda number: program.pay(number, number % 20))
    assert set(service.stored()) == program.seen == set(range(20))
    assert service.stored("n", "accounts") == [40]
