"""`saferetry run`: a worker process that needs nothing but its environment."""

import logging
import math
import os
import threading
from collections.abc import Mapping
from contextlib import ExitStack
from enum import IntEnum
from typing import Annotated, Any

import typer

import saferetry
from saferetry._base.logins import refusal_in, rejection_in
from saferetry._base.unlogged import unlogged
from saferetry._base.validation import require
from saferetry._error_details import exc_info_of, format_for_log
from saferetry._tools.cli import endpoints, failures
from saferetry._tools.cli.logs import LogFormat, log_to_console
from saferetry._tools.cli.options import (
    AppReference,
    Kafka,
    Uri,
    find_kafka_config,
    load_app,
    require_kafka_config,
)
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.signals import print_stacks_on_signal, stop_on_signals
from saferetry._worker.runtime.status import Status
from saferetry.app import App
from saferetry.errors import ConfigurationError, SafeRetryError

_EXIT_TIMEOUT = 2.0  # seconds

_log = logging.getLogger("saferetry")


class ExitStatus(IntEnum):
    """How a worker has ended. The manual promises these numbers."""

    STOPPED = 0
    FAILED = 1
    MISCONFIGURED = 2
    CUT_SHORT = 3


def run(
    reference: AppReference,
    *,
    uri: Uri = None,
    kafka: Kafka = None,
    workers: Annotated[
        int,
        typer.Option(
            min=1, metavar="N", help="How many partitions, and how many calls, run at a time."
        ),
    ] = 1,
    shutdown_timeout: Annotated[
        float,
        typer.Option(metavar="SECONDS", help="How long work in flight may take after SIGTERM."),
    ] = 25.0,
    log_format: Annotated[
        LogFormat | None,
        typer.Option(help="By default text, unless the app configures logging itself."),
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Serve /livez, /readyz and /metrics here."),
    ] = None,
) -> None:
    """Consume an app's topics and deliver its outbox, until SIGTERM or Ctrl-C.

    Exits with status 0 after a clean stop, 1 after an error, 2 if the configuration is wrong, and
    3 if the shutdown timeout has cut work short. SIGUSR1 prints the stack of every thread.
    """
    print_stacks_on_signal()
    worker = _Worker(reference, log_format)
    with stop_on_signals(worker.stop):
        try:
            status = worker.work(uri, kafka, workers, shutdown_timeout, http)
        except Exception as exc:  # noqa: BLE001 - a traceback would show a handler's data
            status = worker.report(exc)
    if worker.was_cut_short:
        _limit_exit_time(status)
    raise typer.Exit(int(status))


class _Worker:
    """The life of the process, from before its app is imported."""

    def __init__(self, reference: str, log_format: LogFormat | None) -> None:
        self._reference = reference
        self._log_format = log_format
        self._app: App | None = None
        self._is_signalled = False

    @property
    def was_cut_short(self) -> bool:
        """Whether the shutdown has left work unfinished, whose threads may still run."""
        return self._app is not None and registry_of(self._app).was_cut_short

    def stop(self) -> None:
        """Handle a signal while `App.run` does not. A container's first process has no default."""
        self._is_signalled = True
        if self._app is None:
            raise SystemExit(int(ExitStatus.STOPPED))
        self._app.stop()

    def work(
        self,
        uri: str | None,
        kafka: str | None,
        workers: int,
        shutdown_timeout: float,
        http: str | None,
    ) -> ExitStatus:
        """Import the app and run it."""
        if self._log_format is not None:
            log_to_console(self._log_format)  # also for what the import logs
        require(
            0 < shutdown_timeout < math.inf,
            f"--shutdown-timeout must be a positive number of seconds, not {shutdown_timeout:g}",
        )
        with ExitStack() as stack:
            # Before the import, which may take longer than a liveness probe waits.
            url = None
            if http is not None:
                url = stack.enter_context(endpoints.serve_endpoints(http, self._status))
            app = load_app(self._reference, uri)
            settings = self._kafka_settings(app, kafka)
            self._configure_logging()
            _log_start(app, settings, workers, shutdown_timeout)
            if url is not None:
                _start_metrics(app, url)

            self._app = app
            if not self._is_signalled:  # the import may have swallowed the SystemExit
                with unlogged("stopped"):  # `report` logs the error
                    app.run(settings, workers=workers, shutdown_timeout=shutdown_timeout)
        _log.info("%s has stopped", app.name)
        return ExitStatus.CUT_SHORT if self.was_cut_short else ExitStatus.STOPPED

    def report(self, error: Exception) -> ExitStatus:
        """Log why the worker ends."""
        self._configure_logging()
        if rejection := rejection_in(error):
            _log.error("%s", rejection)
            return ExitStatus.MISCONFIGURED
        # Once handlers run, a library's error may quote their data.
        is_safe = isinstance(error, SafeRetryError) or self._app is None
        if is_safe and failures.is_expected(error):
            reason = failures.describe(error)
        else:
            reason = refusal_in(error) or format_for_log(error, is_handlers=False)
        _log.error("%s", reason, exc_info=exc_info_of(error))
        if isinstance(error, failures.StartupOutageError):
            return ExitStatus.FAILED
        if self._app is None or isinstance(error, ConfigurationError):
            return ExitStatus.MISCONFIGURED
        return ExitStatus.FAILED

    def _status(self) -> Status:
        if self._app is None:
            return Status(live=True, ready=False, problems=("the app is being imported",))
        return self._app.status()

    def _configure_logging(self) -> None:
        if self._log_format is not None or not logging.getLogger().handlers:
            log_to_console(self._log_format or LogFormat.TEXT)

    def _kafka_settings(self, app: App, option: str | None) -> dict[str, Any] | None:
        """Return the settings. Only an app that has nothing but calls to make can do without."""
        registry = registry_of(app)
        is_optional = registry.functions and not registry.topics
        load = find_kafka_config if is_optional else require_kafka_config
        settings = load(option, quiet=False)
        if settings is not None and self._log_format is LogFormat.JSON:
            # librdkafka would write its own lines to standard error.
            settings.setdefault("logger", logging.getLogger("librdkafka"))
        return settings


def _limit_exit_time(status: ExitStatus) -> None:
    """End the process soon, even if Python would wait for a thread of an abandoned handler."""
    timer = threading.Timer(_EXIT_TIMEOUT, os._exit, [status])
    timer.daemon = True
    timer.start()


def _log_start(
    app: App, kafka: Mapping[str, Any] | None, workers: int, shutdown_timeout: float
) -> None:
    """Say what the worker does and where. Of the settings, only addresses are not secret."""
    registry = registry_of(app)
    servers = app.client.topology_description.server_descriptions()
    _log.info(
        "%s starts with saferetry %s, workers: %d, shutdown timeout: %g s",
        app.name,
        saferetry.__version__,
        workers,
        shutdown_timeout,
    )
    _log.info(
        "%s uses the database %s at %s",
        app.name,
        registry.records.database,
        ", ".join(host if port is None else f"{host}:{port}" for host, port in sorted(servers)),
    )
    if kafka is None:
        _log.info("%s has no Kafka settings, and relays no published messages", app.name)
    else:
        _log.info("%s uses Kafka at %s", app.name, kafka["bootstrap.servers"])
    for topic in registry.topics:
        letters = f", with dead letters in {topic.dead_letters}" if topic.dead_letters else ""
        _log.info("%s consumes %s%s", app.name, topic.name, letters)
    if registry.functions:
        _log.info("%s makes the after-commit calls of %s", app.name, ", ".join(registry.functions))


def _start_metrics(app: App, url: str) -> None:
    try:
        endpoints.collect_metrics()
    except ConfigurationError as exc:
        _log.warning("%s serves /livez and /readyz at %s, but no metrics: %s", app.name, url, exc)
    else:
        _log.info("%s serves /livez, /readyz and /metrics at %s", app.name, url)
