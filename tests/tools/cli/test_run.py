"""`saferetry run`: a worker with its log, probes, signals and exit statuses."""

import json
import logging
import re
import signal
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from saferetry import App, MongoClient
from saferetry._tools.cli.endpoints import serve_endpoints
from saferetry._tools.cli.logs import LogFormat, log_to_console
from saferetry._tools.lab.ports import reserve_port
from saferetry.errors import ConfigurationError
from tests.support.broker import Broker
from tests.support.failpoints import fail_command
from tests.tools.cli.project import NO_KAFKA, NO_MONGODB, get, project

__all__ = ["project"]

pytestmark = pytest.mark.slow  # starts many processes

EXAMPLE = Path(__file__).parents[3] / "examples/order_service"
FAST_JOIN = {
    "SAFERETRY_KAFKA_SESSION_TIMEOUT_MS": "6000",
    "SAFERETRY_KAFKA_HEARTBEAT_INTERVAL_MS": "500",
}


@pytest.fixture
def database_uri(mongod, database_name):
    return mongod.uri.replace("/?", f"/{database_name}?")


@pytest.fixture
def root_logger():
    """Undo what a command in this process does to the logging configuration."""
    root = logging.getLogger()
    yield root
    for handler in root.handlers.copy():
        if type(handler) is logging.StreamHandler:
            root.removeHandler(handler)
    logging.captureWarnings(False)


@pytest.mark.kafka
def test_the_manifest_of_the_example_runs_a_worker(project, database_uri, admin, database_name):
    manifest = (EXAMPLE / "README.md").read_text().partition("```yaml")[2]
    command, arguments = map(json.loads, re.findall(r"(?:command|args): (.*)", manifest))
    probes = re.findall(r"(\w+)Probe:\s+httpGet: {path: (\S+), port: (\d+)}", manifest)
    options = dict(zip(arguments[::2], arguments[1::2], strict=True))
    grace_period = re.findall(r"terminationGracePeriodSeconds: (\d+)", manifest)[0]
    assert command[0] == "saferetry"
    assert float(options["--shutdown-timeout"]) < int(grace_period)
    assert [kind for kind, _, _ in probes] == ["startup", "liveness", "readiness"]
    assert {port for _, _, port in probes} == {options["--http"].rpartition(":")[2]}
    arguments[arguments.index("--http") + 1] = "127.0.0.1:0"

    orders = admin[database_name].orders
    orders.insert_one({"_id": "order-1", "total": 30, "paid": 0, "status": "open"})
    with Broker() as kafka:
        for topic in "payments", "payments.dead", "orders.paid":
            kafka.create_topic(topic)
        kafka.produce("payments", b'{"id": "payment-1", "order_id": "order-1", "amount": 10}')
        values = {"MONGODB_URI": database_uri, "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS": kafka.address}
        variables = {name: values[name] for name in re.findall(r"- name: ([A-Z_]+)\n", manifest)}

        with project.worker(
            *command[1:], *arguments, cwd=EXAMPLE, **variables, **FAST_JOIN
        ) as worker:
            port = worker.port()
            worker.wait_until(lambda: orders.find_one({"paid": 10}))
            worker.wait_until(lambda: all(get(port, path)[0] == 200 for _, path, _ in probes))
            worker.wait_until(lambda: 'topic="payments"' in get(port, "/metrics")[1])
            assert get(port, "/")[0] == 404
            assert worker.terminate() == 0

    messages = [entry["message"] for entry in worker.entries]
    assert "orders consumes payments, with dead letters in payments.dead" in messages
    assert f"orders uses Kafka at {kafka.address}" in messages
    assert f"orders uses the database {database_name} at 127.0.0.1:" in worker.log
    assert messages[-1] == "orders has stopped"


def test_during_an_outage_a_worker_is_live_but_not_ready_and_logs_no_secret(project):
    module = project.module("""
        from saferetry import metrics

        metrics.to_prometheus()  # the command must not add them a second time
        app = App("shop")
        app.topic("orders")(lambda message: None)
    """)
    with project.worker(
        *("run", f"{module}:app", "--http", "127.0.0.1:0", "--log-format", "json"),
        MONGODB_URI=NO_MONGODB.replace("//", "//ann:hunter2@"),
        SAFERETRY_KAFKA_BOOTSTRAP_SERVERS=NO_KAFKA,
        SAFERETRY_KAFKA_SASL_PASSWORD="hunter2",
    ) as worker:
        port = worker.port()
        assert get(port, "/livez") == (200, "ok\n")
        assert get(port, "/readyz")[0] == 503
        assert get(port, "/metrics")[1].count("# TYPE saferetry_events_total") == 1
        assert worker.terminate() == 0
    assert worker.entries
    assert "hunter2" not in worker.log


@pytest.mark.parametrize(
    ("number", "swallowed"), [(signal.SIGTERM, "()"), (signal.SIGINT, "BaseException")]
)
def test_a_signal_during_the_import_stops_the_worker(project, number, swallowed):
    module = project.module(f"""
        import time

        try:
            open("importing", "w").close()
            while True:
                time.sleep(0.05)
        except {swallowed}:
            pass
        app = App("shop")
        app.after_commit(name="mail")(lambda: None)
    """)
    port = reserve_port()
    arguments = "run", f"{module}:app", "--uri", NO_MONGODB, "--http", f"127.0.0.1:{port}"
    with project.worker(*arguments) as worker:
        worker.wait_until((project.folder / "importing").exists)
        assert get(port, "/livez")[0] == 200
        assert get(port, "/readyz") == (503, "the app is being imported\n")
        worker.process.send_signal(number)
        assert worker.wait() == 0
    assert "Traceback" not in worker.log


def test_a_failure_ends_an_async_worker_with_status_1(project, shop, database_uri):
    module = project.module(f"""
        app = App({shop.name!r})

        @app.topic({shop.name!r})
        async def on_order(message):
            number = int(message.value())
            await app.client.get_default_database().effects.insert_one({{"value": number}})
    """)
    shop.produce([7, "hunter2"])
    arguments = "run", f"{module}:app", "--kafka", shop.kafka.address, "--workers", "2"
    with project.worker(*arguments, MONGODB_URI=database_uri, **FAST_JOIN) as worker:
        assert worker.wait() == 1
    assert shop.effects == [7]
    assert re.search(r"^\S+ INFO saferetry: .* workers: 2,", worker.log, re.MULTILINE)
    assert re.search(r"^\S+ ERROR saferetry: .*ValueError", worker.log, re.MULTILINE)
    assert "hunter2" not in worker.log


def test_work_that_is_cut_short_gives_status_3_although_a_thread_remains(project, database_uri):
    module = project.module(f"""
        import multiprocessing, threading

        app = App("shop", MongoClient({database_uri!r}))

        def idle(started):
            started.set()
            threading.Event().wait(120)

        @app.after_commit
        def hang():
            context = multiprocessing.get_context("fork")
            started = context.Event()
            child = context.Process(target=idle, args=[started])
            child.start()
            started.wait()
            child.terminate()  # must not reach the command's signal handler
            child.join()
            threading.Thread(target=threading.Event().wait, daemon=False).start()
            print("the child has ended with", child.exitcode, flush=True)
            threading.Event().wait()

        @app.once(key="number")
        def place(number):
            hang()

        place(1)
    """)
    with project.worker("run", f"{module}:app", "--shutdown-timeout", "0.2") as worker:
        worker.wait_until(lambda: "the child has ended with -15" in worker.log)
        assert worker.terminate() == 3
    assert "cut short" in worker.log


@pytest.mark.parametrize("settings", ["", " ", {}, {"bootstrap.servers": ""}], ids=repr)
def test_app_run_needs_a_broker_and_ignores_the_environment(settings, monkeypatch):
    monkeypatch.setenv("SAFERETRY_KAFKA_BOOTSTRAP_SERVERS", NO_KAFKA)
    with MongoClient(NO_MONGODB) as client:
        app = App("shop", client)
        app.stop()  # or a run that is not refused would never return
        with pytest.raises(ConfigurationError, match="name no broker"):
            app.run(settings)


def test_django_is_set_up_before_the_app_is_imported(project, database_uri, admin, database_name):
    settings = project.module(f"""
        DATABASES = {{
            "default": {{"ENGINE": "saferetry.integrations.django", "HOST": {database_uri!r}}}
        }}
        DEFAULT_AUTO_FIELD = "django_mongodb_backend.fields.ObjectIdAutoField"
    """)
    module = project.module("""
        from django.db import models
        from saferetry.integrations.django import create_app

        app = create_app("shop")

        class Mail(models.Model):
            class Meta:
                app_label = "shop"
                db_table = "mails"

        @app.after_commit
        def send():
            Mail.objects.create()

        @app.once(key="number")
        def place(number):
            send()

        place(1)
    """)
    with project.worker("run", f"{module}:app", DJANGO_SETTINGS_MODULE=settings) as worker:
        worker.wait_until(admin[database_name].mails.find_one)
        assert worker.terminate() == 0
    assert "shop has no Kafka settings" in worker.log


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ([], "set SAFERETRY_KAFKA_BOOTSTRAP_SERVERS"),
        (["--uri", "mongodb://127.0.0.1:port"], "cannot use the MongoDB URI"),
        (["--uri", NO_MONGODB.replace("shop", "")], "has no database"),
        (["--shutdown-timeout", "nan"], "--shutdown-timeout must be"),
        (["--http", "8080"], "--http takes HOST:PORT"),
        (["--http", "127.0.0.1:70000"], "--http takes HOST:PORT"),
        (["--http", "127.0.0.1:{taken}"], "--http cannot listen"),
    ],
)
def test_a_wrong_configuration_gets_one_line_and_status_2(
    project, root_logger, monkeypatch, options, cause
):
    module = project.module("""
        app = App(__name__)
        app.topic("orders")(lambda message: None)
        app.after_commit(name="mail")(lambda: None)
    """)
    monkeypatch.setenv("MONGODB_URI", NO_MONGODB)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = [option.format(taken=taken.getsockname()[1]) for option in options]
        status, _, err = project.main("run", f"{module}:app", "--log-format", "json", *options)
    assert status == 2
    assert cause in json.loads(err)["message"]


@pytest.mark.parametrize(
    ("factory", "client", "wait"),
    [("def", "MongoClient", ""), ("async def", "AsyncMongoClient", "await")],
    ids=["sync", "async"],
)
def test_an_outage_in_the_factory_is_named_and_gives_status_1(
    project, root_logger, database_uri, database_name, admin, factory, client, wait
):
    module = project.module(f"""
        import saferetry

        {factory} create_app():
            settings = saferetry.Settings(retry_ms=0)
            uri = {database_uri!r}
            client = saferetry.{client}(uri, appName={database_name!r}, saferetry=settings)
            try:
                {wait}(client.get_database().orders.create_index("number"))
            finally:
                {wait}(client.close())
    """)
    outage = {"commands": ["createIndexes"], "closeConnection": True}
    with fail_command(admin, app_name=database_name, **outage):
        status, _, err = project.main("run", f"{module}:create_app", "--log-format", "json")
    message = json.loads(err.splitlines()[-1])["message"]
    assert status == 1
    assert "AutoReconnect" in message
    assert f"{module}.py, line" in message
    assert "cannot import" not in message


@pytest.mark.parametrize(
    ("statement", "expected", "named"),
    [
        ("raise RuntimeError('no index') from AutoReconnect('closed')", 1, "AutoReconnect"),
        ("raise OperationFailure('stepped down', 189)", 1, "OperationFailure 189"),
        ("raise KafkaException(KafkaError(KafkaError._TRANSPORT))", 1, "KafkaException"),
        ("raise ConnectionRefusedError('the vault')", 1, "ConnectionRefusedError"),
        ("raise LookupError('no vault') from TimeoutError()", 1, "LookupError: no vault"),
        ("raise LookupError from KafkaException(KafkaError(KafkaError._TRANSPORT))", 1, "Kafka"),
        ("raise OperationFailure('another index has that name', 86)", 2, "OperationFailure"),
        ("raise OperationFailure('Authentication failed', 18)", 2, "OperationFailure"),
        ("raise AutoReconnect('certificate verify failed')", 2, "certificate"),
        ("open('missing.toml')", 2, "FileNotFoundError"),
        ("return Ap('shop')", 2, "NameError"),
    ],
)
def test_only_an_error_of_the_factory_that_may_pass_gives_status_1(
    project, root_logger, statement, expected, named
):
    module = project.module(f"""
        from confluent_kafka import KafkaError, KafkaException
        from pymongo.errors import AutoReconnect, OperationFailure

        def create_app():
            {statement}
    """)
    status, _, err = project.main("run", f"{module}:create_app", "--log-format", "json")
    message = json.loads(err)["message"]
    assert (status, "cannot import" in message) == (expected, expected == 2)
    assert named in message


@pytest.mark.parametrize(
    ("call", "fallback", "expected", "named"),
    [
        ("urllib.request.urlopen(url)", "raise", 1, "URLError"),
        ("requests.get(url)", "raise", 1, "host='127.0.0.1'"),
        ("httpx.get(url)", "raise", 1, "ConnectError"),
        ("await httpx.AsyncClient().get(url)", "raise", 1, "ConnectError"),
        ("requests.get(url)", "return DEFAULST", 2, "NameError"),
    ],
)
def test_a_service_that_the_factory_cannot_reach_gives_status_1(
    project, root_logger, monkeypatch, call, fallback, expected, named
):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        module = project.module(f"""
            import httpx, requests, urllib.request

            async def create_app():
                url = "http://127.0.0.1:{closed.getsockname()[1]}/settings"
                try:
                    {call}
                except Exception:
                    {fallback}
        """)
        status, _, err = project.main("run", f"{module}:create_app", "--log-format", "json")
    message = json.loads(err)["message"]
    assert (status, "cannot import" in message) == (expected, expected == 2)
    assert named in message


def test_a_rejected_login_is_named_and_gives_status_2(project, database_uri, shop):
    module = project.module(f"""
        app = App({shop.name!r})
        app.topic({shop.name!r})(lambda message: None)
    """)
    uri = database_uri.replace("//", "//nobody:hunter2@") + "&heartbeatFrequencyMS=500"
    arguments = ("run", f"{module}:app", "--kafka", shop.kafka.address, "--shutdown-timeout", "1")
    with project.worker(*arguments, MONGODB_URI=uri) as worker:
        assert worker.wait() == 2
    assert "MongoDB has rejected a login" in worker.log
    assert "hunter2" not in worker.log


def test_the_json_log_has_one_valid_line_for_any_record(root_logger, capsys):
    root_logger.addHandler(logging.StreamHandler())  # as `basicConfig` does
    log_to_console(LogFormat.JSON)
    extra = {"order": 7, "ratio": float("nan"), "level": "mine"}
    logging.getLogger("shop").info("a\n%s", "b", exc_info=ValueError("c"), extra=extra)
    entry = json.loads(capsys.readouterr().err)
    assert entry.pop("time").endswith("+00:00")
    assert entry == {
        "level": "INFO",
        "logger": "shop",
        "message": "a\nb",
        "exception": "ValueError: c",
        "order": 7,
        "ratio": "nan",
    }


def test_without_prometheus_the_probes_work_and_the_metrics_name_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    with serve_endpoints("127.0.0.1:0", lambda: SimpleNamespace(live=True)) as url:
        port = int(url.rpartition(":")[2])
        assert get(port, "/livez") == (200, "ok\n")
        status, text = get(port, "/metrics")
    assert status == 501
    assert "[prometheus]" in text
