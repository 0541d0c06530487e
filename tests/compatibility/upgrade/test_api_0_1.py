"""The names, settings, command and documented examples of release 0.1."""

import importlib
import pickle
import sys
import warnings

import pytest
from typer.testing import CliRunner

from saferetry import Failure, Settings, _deprecated
from saferetry._cli import main
from saferetry.errors import ConfigurationError
from tests.compatibility.upgrade import releases
from tests.support import eventually
from tests.support.process import Process
from tests.support.shop import consumer_settings

pytestmark = releases.uses_deprecated_api
RELEASED = releases.load_fixture()
EXAMPLES = RELEASED["examples"]
GUIDE = releases.HERE.parents[2] / "docs/upgrading.md"


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr(_deprecated, "_warned", set())


@pytest.mark.parametrize("module_name", RELEASED["names"])
def test_every_name_is_current_or_warns_once(module_name):
    module = importlib.import_module(module_name)
    for name in set(RELEASED["names"][module_name]) - set(module.__all__):
        with warnings.catch_warnings(record=True, action="always") as caught:
            assert getattr(module, name) is getattr(module, name)
        (warning,) = [each for each in caught if each.filename == __file__]
        assert f"{module_name}.{name} is deprecated: use " in str(warning.message)
        assert f"`{name}`" in GUIDE.read_text(encoding="utf-8")
    assert not hasattr(module, "handlr")


def test_the_current_api_loads_no_adapter(uri):
    program = f"""
import sys, saferetry.kafka, saferetry.testing
from saferetry import *
App("shop", MongoClient({uri!r})).once(key="order", name="pay")(lambda order: 1)(7)
assert "saferetry._compat" not in sys.modules
"""
    releases.python("-c", program, SAFERETRY_STRICT="true")


def test_every_setting_is_accepted():
    settings = pickle.loads(pickle.dumps(Settings(**RELEASED["settings"])))  # noqa: S301
    for name in _deprecated.SETTINGS:
        assert getattr(settings, name) == getattr(Settings(), name) == RELEASED["settings"][name]
        assert f"`{name}`" in GUIDE.read_text(encoding="utf-8")


def test_a_setting_without_meaning_warns_and_an_invalid_one_is_refused(monkeypatch):
    with pytest.warns(FutureWarning, match="max_time_ms is deprecated and has no effect"):
        Settings(max_time_ms=5)
    monkeypatch.setenv("SAFERETRY_STRICT", "perhaps")
    with pytest.raises(ConfigurationError, match="SAFERETRY_STRICT"):
        Settings.from_env()


def test_a_failure_can_be_built_from_its_former_fields():
    assert Failure(None, "order", ValueError(), "fatal", 1, ()).reason == "fatal"


def test_lab_runs_the_demo_and_says_that_it_ignores_the_uri(monkeypatch, tmp_path, uri):
    calls = []
    monkeypatch.setattr(main, "demo", lambda **options: calls.append(options))
    with pytest.warns(FutureWarning, match="NOT test your server"):
        CliRunner().invoke(main.app, ["lab", "--uri", uri, "--json", str(tmp_path)])
    assert calls == [{"every_scene": True, "report": tmp_path}]


@pytest.fixture
def write_example(mongod, admin, tmp_path):
    """Save code as the module `example`, with the test server in place of the documented ones."""
    admin.drop_database("shop")

    def write(code):
        code = code.replace('"db.example.com", 27017', f'"127.0.0.1", {mongod.port}')
        for host in ("localhost:27017", "db.example.com"):
            code = code.replace(host, f"127.0.0.1:{mongod.port}")
        (tmp_path / "example.py").write_text(code, encoding="utf-8")

    return write


@pytest.mark.parametrize("page", EXAMPLES)
def test_the_documented_examples_run(page, write_example, tmp_path, admin):
    write_example("\n".join(each["code"] for each in EXAMPLES[page] if each["is_standalone"]))
    if page == "testing":
        assert "5 passed" in releases.python("-m", "pytest", "example.py", cwd=tmp_path)
        assert admin.shop.list_collection_names() == []
    else:
        releases.python("-c", "import example", cwd=tmp_path)


@pytest.mark.parametrize(("page", "index"), [("kafka", 0), ("index", -1)])
def test_the_documented_consumers_run(page, index, write_example, tmp_path, admin, shop):
    code = EXAMPLES[page][index]["code"]
    settings = consumer_settings(shop.kafka, {"auto.offset.reset": "earliest"})
    code = code.replace('"bootstrap.servers": "localhost:9092"', f"**{settings!r}")
    for name in ('"orders"', '"orders-consumer"'):
        code = code.replace(name, repr(shop.name))
    write_example(code)
    shop.kafka.produce(shop.name, b"{}", key=b"A-1")
    path = {"PYTHONPATH": f"{tmp_path}:{releases.CURRENT}"}
    consumer = Process([sys.executable, "-c", "import example"], tmp_path / "log", path)
    consumer.start()
    try:
        eventually(lambda: consumer.check_running() or admin.shop.orders.find_one(), 60)
    finally:
        consumer.terminate(30)
    assert admin.shop.orders.count_documents({"order": "A-1"}) == 1
