"""Warnings about a program's design, which each process logs only once."""

import logging
from collections.abc import Hashable

_logged: set[tuple[Hashable, str]] = set()

_log = logging.getLogger("saferetry")


def warn_once(subject: Hashable, message: str, *args: object) -> None:
    """Log a message with its arguments, unless this subject, such as a handler, has had it.

    A race between threads can log it twice.
    """
    if (subject, message) not in _logged:
        _logged.add((subject, message))
        _log.warning(message, *args, stacklevel=2)
