"""What the commands share: the app, the connection settings, and confirmation.

A command declares `reference: AppReference`, `uri: Uri = None`, `kafka: Kafka = None` and
`yes: Yes = False`, and passes them to `load_app`, `load_kafka_config` and `confirm`.
"""

import asyncio
import inspect
import os
import pkgutil
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import pymongo
import typer
from pymongo.errors import PyMongoError

from saferetry._base import clock
from saferetry._base.error_codes import error_name, is_dns_outage
from saferetry._base.objects import is_instance
from saferetry._base.secrets import Secret, conceal_kafka_settings, conceal_logins, handles_secrets
from saferetry._base.validation import extra, require
from saferetry._client.driver.types import AnyClient
from saferetry._tools.cli.failures import StartupOutageError, describe, outage_behind
from saferetry._worker.kafka.config import has_login, parse_properties, settings_from_environment
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.blocking import start_event_loop
from saferetry.app import App
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.errors import ConfigurationError, SafeRetryError

URI_VARIABLE = "MONGODB_URI"
KAFKA_HELP = (
    "A broker's host:port, a file of librdkafka's name=value lines, or a dict of them as "
    "MODULE:NAME. Its settings override those in `SAFERETRY_KAFKA_*`."
)

AppReference = Annotated[
    str, typer.Argument(metavar="MODULE:APP", help="Your App, or a function that returns it.")
]
Uri = Annotated[
    str | None,
    typer.Option(
        "--uri",
        envvar=URI_VARIABLE,
        parser=Secret,
        metavar="URI",
        help="The MongoDB URI, with its database, for an app that has no client.",
    ),
]
Kafka = Annotated[str | None, typer.Option("--kafka", metavar="KAFKA", help=KAFKA_HELP)]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]

# The name after the colon cannot begin with a digit, which tells a reference from host:port.
_REFERENCE = re.compile(r"[\w.]+:(?!\d)[\w.]+")
_BROKER = r"(\w+://)?(\w[\w.-]*|\[[\w:.%]+\])(:\d{1,5})?"
_BROKERS = re.compile(rf"{_BROKER}([, ]+{_BROKER})*,?")
_SECONDS_BY_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_AGE = re.compile(r"(\d+(?:\.\d+)?)([smhdw])")
_TIMESTAMP = re.compile(r"\d{9}")  # longer than a date, such as 20250131
_OBJECT_SETTING = re.compile(r".+[._]cb|on[._](commit|delivery)|logger|default\.topic\.config")
_FILE_SUFFIXES = (".properties", ".conf", ".config", ".cfg", ".ini", ".env", ".txt")


@handles_secrets
def load_app(reference: str, uri: str | None = None) -> App:
    """Import an app, and give it a client for `uri` unless it has one.

    Args:
        reference: "module:name" of an app, or of a plain or async function that returns one.
        uri: the value of `--uri`, which defaults to the environment's.

    Raises:
        ConfigurationError: there is no such app, or it is unclear which database it uses.
        StartupOutageError: the app's own code has met a transient error.
    """
    app = _resolve(reference)
    if not isinstance(app, App):
        raise ConfigurationError(
            f"{reference!r} is a {type(app).__name__}: name a saferetry App as module:variable"
        )
    if app.client is not None:
        # Ignoring the option would change another database than the one that was asked for.
        require(
            uri in (None, os.environ.get(URI_VARIABLE)),
            f"App {app.name!r} has a client of its own, which --uri cannot replace: omit --uri to "
            "act on that client's database",
        )
        return app

    require(uri, f"App {app.name!r} has no client: set {URI_VARIABLE}, or pass --uri")
    registry = registry_of(app)
    is_async = any(handler.is_async for handler in registry.handlers.values()) or any(
        function.is_async for function in registry.functions.values()
    )
    try:
        client: AnyClient = AsyncMongoClient(uri) if is_async else MongoClient(uri)
    except (PyMongoError, ValueError, OSError) as exc:
        if not is_dns_outage(exc):
            raise ConfigurationError(f"cannot use the MongoDB URI: {exc}") from exc
        client = MongoClient(uri, connect=False)  # each operation looks the name up again
    app.client = client
    return app


def load_kafka_config(option: str | None) -> dict[str, Any]:
    """Return the settings for a command that needs Kafka at once, after trying their login.

    Raises:
        SafeRetryError: there are no settings, or nobody can log in with them.
    """
    settings = require_kafka_config(option)
    if has_login(settings):
        with extra("kafka"):
            from saferetry._worker.kafka.cluster import check_login  # noqa: PLC0415 - optional dependency

        check_login(settings)
    return settings


def require_kafka_config(option: str | None, *, quiet: bool = True) -> dict[str, Any]:
    """Call `find_kafka_config` for a command that cannot work without Kafka."""
    settings = find_kafka_config(option, quiet=quiet)
    if settings is None:
        raise ConfigurationError(
            "no Kafka broker is given: set SAFERETRY_KAFKA_BOOTSTRAP_SERVERS, or pass --kafka"
        )
    return settings


@handles_secrets
def find_kafka_config(option: str | None, *, quiet: bool = True) -> dict[str, Any] | None:
    """Return the environment's Kafka settings with `--kafka` on top, or None if there are none.

    Args:
        option: the value of `--kafka`.
        quiet: turn librdkafka's own log off, unless the settings have a `log_level`.

    Raises:
        ConfigurationError: the option cannot be read, or the settings name no broker.
    """
    settings: dict[str, Any] = {}
    for layer in settings_from_environment(os.environ), _read_kafka_option(option):
        settings.update(conceal_kafka_settings(layer))
        if "metadata.broker.list" in settings:  # librdkafka's other name for it
            settings["bootstrap.servers"] = settings.pop("metadata.broker.list")
    if option is None and not settings:
        return None
    require(
        settings.get("bootstrap.servers"),
        "the Kafka settings name no broker: add bootstrap.servers to --kafka, or set "
        "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS",
    )
    _check_kafka_settings(settings)
    return {"log_level": "0", **settings} if quiet else settings


def confirm(question: str, *, yes: bool) -> None:
    """Ask before a change, unless `--yes` was given. Any answer but yes ends the command.

    Args:
        question: the command's own words, without users' data.
        yes: the value of `--yes`.

    Raises:
        ConfigurationError: there is neither a terminal nor a piped answer.
    """
    if yes:
        return
    if sys.stdin is not None and sys.stdin.isatty():
        typer.confirm(question, abort=True, err=True)
        return
    answer = sys.stdin.readline().strip() if sys.stdin is not None else ""
    require(answer, "nothing was changed: there is no terminal to ask in, so pass --yes")
    typer.echo(question, err=True)
    if answer.lower() not in ("y", "yes"):
        raise typer.Abort


def is_age(text: str) -> bool:
    """Return whether `parse_time` counts this text back from now, so that its result moves."""
    return _AGE.fullmatch(text) is not None


def parse_time(text: str, requirement: str) -> datetime:
    """Return an ISO 8601 time, which is in UTC by default, or the time an age such as "1h" ago.

    Raises:
        ConfigurationError: the text is neither. The message begins with `requirement`.
    """
    refusal = f"{requirement} such as 2025-01-31T14:00, 30m, 1h or 7d, not {text!r}"
    try:
        if age := _AGE.fullmatch(text):
            seconds = float(age[1]) * _SECONDS_BY_UNIT[age[2]]
            return datetime.fromtimestamp(clock.since_epoch() - seconds, UTC)
        time = datetime.fromisoformat(text)
    except (ValueError, OverflowError, OSError) as exc:
        raise ConfigurationError(refusal) from exc
    # Python lets any character separate the date from the time, so that it takes the Unix
    # timestamp 1799121600000 for 16 December 1799.
    require(not _TIMESTAMP.match(text), refusal)
    return time if time.tzinfo else time.replace(tzinfo=UTC)


def _check_kafka_settings(settings: Mapping[str, object]) -> None:
    """Refuse what librdkafka would time out on, or explain badly. No value is quoted."""
    require(
        _BROKERS.fullmatch(str(settings["bootstrap.servers"])),
        "bootstrap.servers must be host:port, or several with commas: no quotes, comment or login",
    )
    require(
        "sasl.jaas.config" not in settings,
        "sasl.jaas.config is a setting of Java's client: use sasl.username and sasl.password",
    )
    for name, value in settings.items():
        require(
            not (isinstance(value, str) and _OBJECT_SETTING.fullmatch(name)),
            f"the Kafka setting {name} cannot be text: pass a dict with --kafka MODULE:NAME",
        )


def _read_kafka_option(option: str | None) -> Mapping[str, object]:
    if option is None:
        return {}
    option = option.strip()
    path = Path(option)
    # Not only regular files: secrets often come through a pipe, as with `<(command)`.
    if os.path.exists(path) and not path.is_dir():  # noqa: PTH110 - a long list of brokers is no error
        try:
            return parse_properties(path.read_bytes(), option)
        except OSError as exc:
            raise ConfigurationError(f"cannot read {option}: {exc.strerror}") from exc
    if _REFERENCE.fullmatch(option):
        settings = _resolve(option)
        if not isinstance(settings, str | Mapping):
            raise ConfigurationError(
                f"--kafka: {option!r} is a {type(settings).__name__}, not a dict of settings"
            )
        return {"bootstrap.servers": settings} if isinstance(settings, str) else settings
    # The value is not repeated, because it might be a setting with a password.
    require(
        _BROKERS.fullmatch(option) and not option.endswith(_FILE_SUFFIXES),
        "--kafka is neither an existing file, nor host:port, nor a dict as MODULE:NAME",
    )
    return {"bootstrap.servers": option}


def _resolve(reference: str) -> object:
    """Import "module:name". If that is a plain or async function, return its result."""
    if (directory := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, directory)
    require(
        "://" not in reference,  # it is not quoted, because it may contain a password
        "a URI stands in the place of the app: write module:variable, such as orders.service:app, "
        f"and pass the URI with --uri or in {URI_VARIABLE}",
    )
    require(
        re.fullmatch(r"[\w.]+(:[\w.]+)?", reference) and ".py:" not in reference,
        f"cannot import {reference!r}: write module:variable, such as orders.service:app",
    )
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        with _running_users_code("cannot set Django up"):
            import django  # noqa: PLC0415 - optional dependency

            django.setup()
    with _running_users_code(f"cannot import {reference!r}"):
        found = pkgutil.resolve_name(reference)
        if inspect.isfunction(found):
            found = found()
        if inspect.iscoroutine(found):
            found = asyncio.run_coroutine_threadsafe(found, start_event_loop()).result()
    return found


@contextmanager
def _running_users_code(failure: str) -> Iterator[None]:
    """Turn any error into one line that says where the application raised it."""
    try:
        yield
    except Exception as exc:
        place = _place_of(exc)
        if (outage := outage_behind(exc)) is not None:
            # Only the app's own error may tell which service is meant, or show a bug in a fallback.
            errors = [exc] if outage is exc else [exc, outage]
            named = ", after ".join(f"{error_name(each)}: {describe(each)}" for each in errors)
            raise StartupOutageError(
                "the app has met a transient error while it was loaded, so try again: "
                + conceal_logins(named)
                + (f" ({place})" if place else "")
            ) from exc
        cause = str(exc) if isinstance(exc, SafeRetryError) else _without_secrets(exc)
        if place:
            raise ConfigurationError(f"{failure}: {cause} ({place})") from exc
        if isinstance(exc, ImportError | AttributeError):
            cause = f"{exc}: name it as module:variable, from the project's directory"
        raise ConfigurationError(f"{failure}: {cause}") from exc


def _without_secrets(error: Any) -> str:
    """Describe an error of the app's own code, which may quote its settings."""
    text = str(error)
    if is_instance(error, "pydantic_core", "ValidationError"):  # its text has the inputs
        text = "; ".join(
            f"{'.'.join(map(str, each['loc'])) or error.title}: {each['msg']}"
            for each in error.errors()
        )
    return conceal_logins(f"{type(error).__name__}: {text}")


def _place_of(error: Exception) -> str | None:
    """Return the innermost line of the traceback that is neither in a library nor saferetry's."""
    # `pip install --target` puts PyMongo outside "site-packages".
    libraries = Path(os.__file__).parent, Path(pymongo.__file__).parent, Path(__file__).parents[2]
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        is_library = "site-packages" in path.parts or any(map(path.is_relative_to, libraries))
        if path.is_file() and not is_library:
            return f"{path}, line {frame.lineno}"
    return None
