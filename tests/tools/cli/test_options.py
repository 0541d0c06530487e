"""How every command finds its app and its settings, asks, and reports bad input."""

import io
import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest
import typer
from confluent_kafka import Producer

import saferetry
from saferetry import AsyncMongoClient, MongoClient, Settings
from saferetry._tools.cli.options import (
    confirm,
    find_kafka_config,
    load_app,
    load_kafka_config,
    parse_time,
)
from saferetry.errors import ConfigurationError
from tests.tools.cli.project import NO_KAFKA, NO_MONGODB, project

__all__ = ["project"]

PASSWORD = "s3=cr:et #é\\"
SETTINGS = {"bootstrap.servers": "127.0.0.1:1,127.0.0.1:2", "sasl.password": PASSWORD}
FILE = "".join(f"{name}={value}\n" for name, value in SETTINGS.items())
CONSUMER = """
    app = App(__name__)

    @app.topic("orders", dead_letters="orders.dead")
    def on_order(message): ...
"""


@pytest.mark.parametrize(
    ("definition", "kind"),
    [
        ("@app.once(key='n')\ndef f(n): ...", MongoClient),
        ("@app.topic('t')\nasync def f(message): ...", AsyncMongoClient),
        ("@app.after_commit\ndef f(): ...", MongoClient),
        ("@app.after_commit\nasync def f(): ...", AsyncMongoClient),
    ],
)
def test_an_app_without_a_client_gets_one_that_suits_its_functions(project, definition, kind):
    module = project.module(f"app = App(__name__)\n{definition}")
    app = load_app(f"{module}:app", NO_MONGODB)
    assert type(app.client) is kind
    assert app.client.get_default_database().name == "shop"


def test_an_apps_own_client_beats_the_variable_and_conflicts_with_the_option(project, monkeypatch):
    module = project.module(f"client = MongoClient({NO_MONGODB!r})\napp = App('shop', client)")
    other = NO_MONGODB.replace("shop", "staging")
    with pytest.raises(ConfigurationError, match="omit --uri"):
        load_app(f"{module}:app", other)
    monkeypatch.setenv("MONGODB_URI", other)
    assert load_app(f"{module}:app", other).client is sys.modules[module].client


@pytest.mark.parametrize(
    "content",
    [
        FILE.encode(),
        FILE.encode("utf-8-sig"),
        FILE.encode("utf-16"),
        FILE.rstrip().encode(),
        FILE.replace("\n", "\r\n").encode(),
        FILE.replace("\n", "\r").encode(),
        FILE.replace("\n", " \t\n\n\t ").encode(),
        FILE.replace("servers=", "servers\t= ").replace("password=", "password: ").encode(),
        FILE.replace("bootstrap.servers", "metadata.broker.list").encode(),
        "# café\n! a=b\n; c=d\n[kafka]\n".encode("cp1252") + FILE.encode(),
    ],
    ids=[
        "plain",
        "byte order mark",
        "utf-16",
        "no final newline",
        "crlf",
        "cr",
        "blank lines and indentation",
        "separators",
        "other name for the brokers",
        "comments",
    ],
)
def test_a_settings_file_is_read_however_it_was_saved(project, content):
    (project.folder / "kafka").write_bytes(content)
    assert find_kafka_config("kafka", quiet=False) == SETTINGS


@pytest.mark.parametrize("value", ["", "Vosa 👩\u200d🔧", '"quoted"', "a\u2028b"])
def test_a_value_in_a_settings_file_is_the_rest_of_its_line(project, value):
    (project.folder / "kafka").write_bytes(f"sasl.username={value}\n{FILE}".encode())
    assert find_kafka_config("kafka", quiet=False) == {**SETTINGS, "sasl.username": value}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (FILE.encode("cp1252"), "line 2: save the file as UTF-8"),
        (f"{FILE}  required hunter2;\n".encode(), "line 3: expected name=value"),
        (b"", "name no broker"),
        (b'bootstrap.servers="127.0.0.1:1"', "no quotes"),
        (b"bootstrap.servers=127.0.0.1:1  # local", "comment"),
        (b"bootstrap.servers=ann:hunter2@127.0.0.1:1", "login"),
        (f'{FILE}sasl.jaas.config=Login required password="hunter2";'.encode(), "sasl.username"),
        (f"{FILE}oauth_cb=hunter2".encode(), "--kafka MODULE:NAME"),
        (f"{FILE}sasl.usename=ann".encode(), "sasl.usename"),
        (f"{FILE}security.protocol=TLS".encode(), "security.protocol"),
        (f"{FILE}max.poll.interval.ms=5m".encode(), "max.poll.interval.ms"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unusable_settings_file_gets_one_line_without_its_secrets(
    project, mongod, content, cause
):
    (project.folder / "kafka").write_bytes(content)
    reference = f"{project.module(CONSUMER)}:app"
    uri = mongod.uri.replace("/?", "/shop?")
    status, out, err = project.main(
        "dead-letters", "list", reference, "--uri", uri, "--kafka", "kafka"
    )
    assert (status, out, err.count("\n")) == (1, "", 1)
    assert cause in err
    assert "hunter2" not in err
    assert "s3=" not in err


@pytest.mark.parametrize(
    "address",
    ["broker", "a.example:9092, b.example:9092", "SSL://a:9093", "[::1]:9092", "a:1," * 200 + "b"],
    ids=lambda address: address[:30],
)
def test_an_address_is_not_taken_for_a_file_or_a_module(project, address):
    assert find_kafka_config(address, quiet=False) == {"bootstrap.servers": address}


@pytest.mark.parametrize("option", ["", ".", "kafka.properties", "conf/kafka", "sasl.password=x"])
def test_a_missing_file_is_not_taken_for_an_address(project, option):
    with pytest.raises(ConfigurationError, match="neither an existing file"):
        find_kafka_config(option)


def test_a_settings_file_that_cannot_be_read_is_named(project, monkeypatch):
    def refuse(_path):  # the tests may run as root, who can read any file
        raise PermissionError(13, "Permission denied")

    (project.folder / "kafka").touch()
    monkeypatch.setattr("pathlib.Path.read_bytes", refuse)
    with pytest.raises(ConfigurationError, match="cannot read kafka: Permission denied"):
        find_kafka_config("kafka")


def test_a_variable_that_holds_no_settings_is_refused(project):
    with pytest.raises(ConfigurationError, match="is a list, not a dict of settings"):
        find_kafka_config(f"{project.module('kafka = []')}:kafka")


def test_the_option_overrides_the_environment_setting_by_setting(project, monkeypatch, caplog):
    assert find_kafka_config(None) is None
    monkeypatch.setenv("SAFERETRY_KAFKA_BOOTSTRAP_SERVERS", "a:1\r")
    monkeypatch.setenv("SAFERETRY_KAFKA_SASL_USERNAME", "ann")
    monkeypatch.setenv("SAFERETRY_KAFKA_LOG_LEVEL", "7")
    monkeypatch.setenv("SAFERETRY_KAFKA_CLIENT_ID", "")
    expected = {"bootstrap.servers": "a:1", "sasl.username": "ann", "log_level": "7"}
    assert load_kafka_config(None) == expected
    assert load_kafka_config("b:2") == {**expected, "bootstrap.servers": "b:2"}
    Settings()
    assert "is not a setting" not in caplog.text


def test_settings_in_a_module_can_hold_a_callback(project, shop, mongod):
    module = project.module(f"""
        app = App({shop.name!r}, database={shop.db.name!r})
        app.topic({shop.name!r}, dead_letters={shop.dead!r})(lambda message: None)
        kafka = {{"bootstrap.servers": {shop.kafka.address!r}, "error_cb": print}}
    """)
    assert load_kafka_config(f"{module}:kafka")["error_cb"] is print
    status, _, err = project.main(
        "dead-letters", "list", f"{module}:app", "--uri", mongod.uri, "--kafka", f"{module}:kafka"
    )
    assert status == 0, err


@pytest.mark.parametrize(
    ("source", "reference", "cause"),
    [
        ("", "absent_module:app", "No module named 'absent_module'"),
        ("", "{}:app", "has no attribute 'app'"),
        ("", "{}.py:app", "write module:variable"),
        ("", "src/{}:app", "write module:variable"),
        ("", "", "write module:variable"),
        ("", "{}", "is a module"),
        ("app = 1", "{}:app", "is a int"),
        ("import os\nos.environ['ABSENT']", "{}:app", "KeyError: 'ABSENT' (/"),
        ("\nraise RuntimeError('a\\nb\\x1b')", "{}:app", ".py, line 3)"),
        ("def broken(:", "{}:app", "SyntaxError"),
        ("async def app(): 1 / 0", "{}:app", "ZeroDivisionError"),
        (CONSUMER, "{}:app", "set MONGODB_URI"),
    ],
)
def test_an_app_that_cannot_be_loaded_gets_one_line(project, source, reference, cause):
    reference = reference.format(project.module(source))
    status, out, err = project.main("dead-letters", "list", reference, "--kafka", NO_KAFKA)
    assert (status, out) == (1, "")
    assert err.removesuffix("\n").isprintable()
    assert cause in err


@pytest.mark.parametrize(
    "arguments",
    [["rnu"], ["run"], ["run", "a:b", "--workers", "0"], ["run", "a:b", "--log-format", "x\x1b"]],
    ids=" ".join,
)
def test_wrong_usage_gets_one_line(project, arguments):
    status, out, err = project.main(*arguments)
    assert (status, out) == (2, "")
    assert err.startswith("saferetry: ")
    assert err.removesuffix("\n").isprintable()


def test_an_error_of_kafkas_client_gets_one_line(project, monkeypatch):
    monkeypatch.setattr(
        "saferetry._tools.cli.main.examine", lambda *_, **__: Producer({"no.such": 1})
    )
    result = project.main("doctor", NO_MONGODB)
    assert result == (1, "", 'saferetry: Kafka: No such configuration property: "no.such"\n')


def test_an_unreachable_mongodb_gets_one_line_without_the_topology(project):
    module = project.module("app = App(__name__)\napp.once(key='n', name='f')(lambda n: None)")
    uri = f"{NO_MONGODB}&timeoutMS=100"
    status, out, err = project.main("records", "show", f"{module}:app", "f", "7", "--uri", uri)
    assert (status, out) == (1, "")
    assert err.startswith("saferetry: cannot reach MongoDB: ")
    assert "Topology" not in err


def test_a_bug_keeps_its_traceback(project, monkeypatch):
    monkeypatch.setattr("saferetry._tools.cli.main.examine", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        project.main("doctor", NO_MONGODB)


def test_version_and_help(project):
    assert project.main("--version") == (0, f"saferetry {saferetry.__version__}\n", "")
    _, out, err = project.main()
    assert "dead-letters" in out
    assert err == ""


def test_a_closed_pipe_ends_a_command_silently():
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        command = [sys.executable, "-m", "saferetry", "--version"]
        result = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (result.returncode, result.stderr) == (1, b"")


def test_in_a_terminal_anything_but_yes_cancels(monkeypatch):
    def type_in(answer):
        monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
        monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
        confirm("Continue?", yes=False)

    type_in("y\n")
    with pytest.raises(typer.Abort):
        type_in("\n")


def test_without_a_terminal_only_a_piped_answer_or_the_option_confirms(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\nno\n"))
    confirm("Continue?", yes=False)
    with pytest.raises(typer.Abort):
        confirm("Continue?", yes=False)
    with pytest.raises(ConfigurationError, match="pass --yes"):
        confirm("Continue?", yes=False)
    confirm("Continue?", yes=True)


@pytest.mark.parametrize("text", ["1799121600000", "1799121600000.0", "17991216000"])
def test_a_unix_timestamp_is_not_taken_for_a_date(text):
    with pytest.raises(ConfigurationError, match=f"--since must be a time such as .* not '{text}'"):
        parse_time(text, "--since must be a time")


@pytest.mark.parametrize(("text", "hour"), [("20270105", 0), ("20270105T1400", 14)])
def test_a_date_needs_no_hyphens(text, hour):
    assert parse_time(text, "--since must be a time") == datetime(2027, 1, 5, hour, tzinfo=UTC)
