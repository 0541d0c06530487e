"""Keeps an exit in a handler from reporting success for writes that are rolled back."""

import inspect
import signal
import traceback
from types import FrameType

from saferetry._frameworks import click


def report_failure(exc: BaseException) -> None:
    """Change an exit's status 0 to 1, unless it is a shutdown that a signal has asked for."""
    status = "code" if isinstance(exc, SystemExit) else click.exit_status_attribute(exc)
    if status is None:
        return
    frames = (frame for frame, _ in traceback.walk_tb(exc.__traceback__))
    if getattr(exc, status, 1) in (None, 0) and not any(map(_is_signal_handler, frames)):
        setattr(exc, status, 1)


def _is_signal_handler(frame: FrameType) -> bool:
    handlers = map(signal.getsignal, signal.valid_signals())
    if any(getattr(each, "__code__", None) is frame.f_code for each in handlers):
        return True
    # It may be a `partial`, or have uninstalled itself. Python passes it the interrupted frame.
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = list(map(values.get, names))
    if rest is not None and type(values.get(rest)) is tuple:
        arguments += values[rest]
    return frame.f_back is not None and any(each is frame.f_back for each in arguments)
