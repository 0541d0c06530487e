"""Keeps librdkafka from logging each failed attempt to reconnect."""

import logging
from collections import defaultdict

from saferetry._base.log_limit import Throttle

_INTERVAL = 60.0  # seconds


class _RepeatFilter(logging.Filter):
    """Passes one entry of each kind and level in an interval, except for debugging output."""

    def __init__(self) -> None:
        super().__init__()
        self._throttles = defaultdict[object, Throttle](lambda: Throttle(_INTERVAL))

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno <= logging.DEBUG or not isinstance(record.args, tuple):
            return True
        # confluent-kafka passes the kind first, such as FAIL, and then the client and the text.
        kind = (record.levelno, str(record.args[0] if record.args else record.msg))
        return self._throttles[kind].admit()


librdkafka_log = logging.getLogger("librdkafka")
librdkafka_log.addFilter(_RepeatFilter())
