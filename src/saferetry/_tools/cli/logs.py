"""The log of `saferetry run`: text for people, or a JSON object a line for collectors."""

import json
import logging
import sys
from datetime import UTC, datetime
from enum import StrEnum

# Whatever else a record has was passed as `extra`.
_STANDARD_ATTRIBUTES = {*vars(logging.makeLogRecord({})), "message", "asctime"}
# At the level INFO, these log each request's URL with its password, as of a schema registry.
_URL_LOGGERS = ("httpx", "httpx2")


class LogFormat(StrEnum):
    """The values of `--log-format`."""

    TEXT = "text"
    JSON = "json"


def log_to_console(log_format: LogFormat) -> None:
    """Make this the root logger's only handler for the console. Its other handlers stay."""
    root = logging.getLogger()
    for handler in root.handlers.copy():
        if isinstance(handler, logging.StreamHandler) and handler.stream in (
            sys.stdout,
            sys.stderr,
        ):
            root.removeHandler(handler)
    console = logging.StreamHandler()
    if log_format is LogFormat.JSON:
        console.setFormatter(_JsonFormatter())
    else:
        console.setFormatter(_Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    root.addHandler(console)
    if root.level == logging.WARNING:  # Python's default, and so not the application's choice
        root.setLevel(logging.INFO)
        for logger in map(logging.getLogger, _URL_LOGGERS):
            if logger.level == logging.NOTSET:
                logger.setLevel(logging.WARNING)
    logging.captureWarnings(capture=True)


class _Formatter(logging.Formatter):
    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: ARG002, N802
        return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")


class _JsonFormatter(_Formatter):
    def format(self, record: logging.LogRecord) -> str:
        entry: dict[str, object] = {
            "time": self.formatTime(record),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["exception"] = record.exc_text or self.formatException(record.exc_info)
        if record.stack_info:
            entry["stack"] = record.stack_info
        for name, value in vars(record).items():
            if name not in _STANDARD_ATTRIBUTES:
                entry.setdefault(name, _as_json(value))
        return json.dumps(entry, default=str)


def _as_json(value: object) -> object:
    """Return the value, or its text if it would make the line invalid, as NaN or a cycle does."""
    try:
        json.dumps(value, default=str, allow_nan=False)
    except TypeError, ValueError:
        return str(value)
    return value
