"""Reading the headers of a consumed message."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from confluent_kafka import Message

Headers = list[tuple[str, bytes | None]]

_log = logging.getLogger("saferetry")


def headers_of(message: Message) -> Headers:
    """Return a copy of a message's headers, which is empty if the client cannot read them."""
    try:
        headers = message.headers() or []
    except (UnicodeDecodeError, SystemError):
        _log.warning(
            "%s/%s offset %s: the headers are dropped, because a name is not UTF-8",
            message.topic(),
            message.partition(),
            message.offset(),
        )
        message.set_headers([])
        return []
    return cast("Headers", list(headers.items() if isinstance(headers, dict) else headers))
