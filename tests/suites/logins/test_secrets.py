"""No frame of saferetry's shows a password to an error tracker."""

import asyncio
import json
import traceback

import pytest

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._base.tracebacks import chain_of
from saferetry._tools.cli.options import find_kafka_config
from saferetry.errors import ConfigurationError, InvalidURI
from tests.tools.cli.project import NO_KAFKA, NO_MONGODB

PASSWORD = "hunter2"
LOGIN = {"sasl.password": PASSWORD, "ssl.key.password": PASSWORD}

TRACKED_SERVICE = """
    import json
    import logging
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    def save(event, _hint):
        with open("events.json", "a") as file:
            print(json.dumps(event), file=file)

    sentry_sdk.init(
        dsn="http://key@127.0.0.1:1/1",
        before_send=save,  # which returns None, so nothing is sent
        attach_stacktrace=True,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
        auto_enabling_integrations=False,
    )
    app = App("shop")

    @app.topic("orders")
    def handle(message): ...
"""


def frames_with_password(error):
    """Return saferetry's functions whose variables show the password, and check that it has any."""
    frames = [
        frame
        for each in chain_of(error)
        for frame, _ in traceback.walk_tb(each.__traceback__)
        if frame.f_globals["__name__"].startswith("saferetry.")
    ]
    assert frames
    return [frame.f_code.co_name for frame in frames if PASSWORD in repr(dict(frame.f_locals))]


def test_sentry_gets_no_password_from_a_worker_that_fails(project):
    environment = {
        "MONGODB_URI": NO_MONGODB.replace("//", f"//shop:{PASSWORD}@"),
        "SAFERETRY_ERROR_DETAILS": "true",
        "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS": NO_KAFKA,
        "SAFERETRY_KAFKA_SASL_PASSWORD": PASSWORD,
        "SAFERETRY_KAFKA_NO_SUCH_SETTING": "1",
    }
    with project.worker("run", f"{project.module(TRACKED_SERVICE)}:app", **environment) as worker:
        assert worker.wait() == 2, worker.log
    text = (project.folder / "events.json").read_text()
    *_, event = map(json.loads, text.splitlines())
    frames = event["exception"]["values"][-1]["stacktrace"]["frames"]
    assert any(frame["module"].startswith("saferetry.") and frame["vars"] for frame in frames)
    assert PASSWORD not in text


@pytest.mark.parametrize("method", ["run", "serve"])
def test_a_run_conceals_its_kafka_settings(method):
    settings = {"bootstrap.servers": NO_KAFKA, "no.such.setting": 1, **LOGIN}
    with MongoClient(NO_MONGODB) as client:
        app = App("shop", client)
        with pytest.raises(ConfigurationError, match=r"no\.such\.setting") as raised:
            app.run(settings) if method == "run" else asyncio.run(app.serve(settings))
    assert frames_with_password(raised.value) == []
    assert repr(settings["sasl.password"]) == repr(PASSWORD)


@pytest.mark.parametrize("client", [MongoClient, AsyncMongoClient])
def test_a_client_that_cannot_be_built_keeps_no_arguments(client):
    with pytest.raises(InvalidURI) as raised:
        client(f"mongodb://shop:{PASSWORD}@127.0.0.1/?tls", password=PASSWORD)
    assert frames_with_password(raised.value) == []


@pytest.mark.usefixtures("project")
def test_a_malformed_file_of_settings_is_not_kept(tmp_path):
    (tmp_path / "kafka.properties").write_text(f"sasl.password={PASSWORD}\nnot a setting\n")
    with pytest.raises(ConfigurationError, match="line 2") as raised:
        find_kafka_config("kafka.properties")
    assert frames_with_password(raised.value) == []


@pytest.mark.parametrize(
    "uri",
    [
        f"mongodb://shop:{PASSWORD}@127.0.0.1:1/shop",
        f"mongodb://shop:a '\\/@\"{PASSWORD}@127.0.0.1:1/shop\r",
        f"mongodb://127.0.0.1:1/shop?tlsCertificateKeyFilePassword={PASSWORD}",
    ],
    ids=["login", "unescaped", "option"],
)
@pytest.mark.parametrize(
    "command",
    [
        "URI",
        "status URI",
        "status APP URI",
        f"seek APP URI --kafka {NO_KAFKA}",
        f"seek APP orders --from=URI --kafka {NO_KAFKA}",
    ],
)
def test_a_misplaced_uri_is_not_printed(project, command, uri):
    source = (
        f"app = App(__name__, MongoClient({NO_MONGODB!r}))\napp.topic('orders')(lambda m: None)"
    )
    words = command.replace("APP", f"{project.module(source)}:app").split()
    status, out, err = project.main(*(word.replace("URI", uri) for word in words))
    assert status
    assert "mongodb://<secret>" in err or "with --uri" in err
    assert PASSWORD not in out + err


def test_a_worker_that_gets_a_uri_for_its_app_does_not_log_it(project):
    uri = f"mongodb://shop:{PASSWORD}@127.0.0.1:1/shop"
    with project.worker("run", uri, SAFERETRY_ERROR_DETAILS="true") as worker:
        assert worker.wait() == 2
    assert "with --uri" in worker.log
    assert PASSWORD not in worker.log


@pytest.mark.parametrize("error", ["ConnectionError", "RuntimeError"])
@pytest.mark.parametrize(
    ("url", "shown"),
    [
        (f"mongodb://shop:{PASSWORD}@db:27017/shop", "mongodb://<secret>@db:27017/shop"),
        (f"amqp://shop:a/b@{PASSWORD}@queue", "amqp://<secret>@queue"),
        (f"https://vault/v1/shop?token={PASSWORD}", "https://vault/v1/shop?<secret>"),
        ("https://vault:8200/v1/shop", "https://vault:8200/v1/shop"),
        (f"https://vault/?user=ops@shop&token={PASSWORD}", "https://vault/?<secret>"),
        (f"https://dG9r/{PASSWORD}@git/shop", "https://<secret>@git/shop"),
        (f"amqp://shop:{PASSWORD}?q7@queue/orders?heartbeat=30", "amqp://<secret>"),
        (f"amqp://shop:12/{PASSWORD}?q=7@queue", "amqp://<secret>"),
        (f"amqp://shop:{PASSWORD}?q7@queue", "amqp://<secret>@queue"),
        (f"amqp://shop:{PASSWORD}@queue/orders?a=1", "amqp://<secret>@queue/orders?<secret>"),
    ],
)
def test_a_url_in_an_error_of_the_apps_import_is_shown_without_its_login(
    project, error, url, shown
):
    app = project.module(f"raise {error}('cannot reach {url} today')")
    status, out, err = project.main("status", f"{app}:app")
    assert status
    assert f"cannot reach {shown} today" in err
    assert PASSWORD not in out + err


def test_invalid_settings_of_the_app_are_named_without_their_values(project):
    app = project.module(f"""
        from pydantic import BaseModel, PostgresDsn

        class Settings(BaseModel):
            ledger: PostgresDsn

        Settings(ledger="mysql://app:{PASSWORD}{PASSWORD}@ledger.internal.example.com:5432/production")
    """)
    status, out, err = project.main("status", f"{app}:app")
    assert status
    assert "ledger: URL scheme should be" in err
    assert PASSWORD not in out + err
