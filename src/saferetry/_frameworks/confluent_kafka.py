"""Reads the headers of a confluent-kafka message without crashing the process.

If a name is not UTF-8, confluent-kafka sets an error, but also returns and keeps a list with a null
pointer, whose use is a segmentation fault. Only the first reading sets the error, and the
interpreter stops looking for one once it has optimized the call.
"""

import logging
import sys
from operator import methodcaller
from typing import Any

_call_headers = methodcaller("headers")  # a call from C always looks for the error

_log = logging.getLogger("saferetry")


def read_headers(message: Any) -> Any:
    """Return `message.headers()`. If they are unreadable, remove them from the message."""
    try:
        return _call_headers(message)
    except UnicodeDecodeError, SystemError:
        if hasattr(message, "set_headers"):  # a wrapper may lack it
            message.set_headers([])
    _log.warning(
        "%s/%s offset %s: the headers are dropped, because a name is not UTF-8",
        message.topic(),
        message.partition(),
        message.offset(),
    )
    return []


def prepare_to_copy(value: object) -> None:
    """Read the headers if the value is such a message, before its `__reduce__` does."""
    if type(value) is getattr(sys.modules.get("confluent_kafka.cimpl"), "Message", None):
        read_headers(value)
