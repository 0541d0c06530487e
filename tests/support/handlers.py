"""Handlers and parts of handlers that the idempotency and transaction tests share."""

import asyncio
from collections.abc import Callable
from typing import Any

from tests.support.driving import done
from tests.support.service import Service

# Commands per call of `counting_handler`: record lookup, insert, update, insert, record insert and
# commit.
COMMANDS_PER_CALL = 6


class HandlerError(Exception):
    """An exception raised by a handler's own code."""


def counting_handler(service: Service) -> Callable[[str], Any]:
    """Return a handler with non-idempotent writes, so that a duplicate is detectable."""

    @service.once(name="handle")
    async def handle(key: str) -> str:
        await done(service.db.c.insert_one({"key": key}))
        await done(service.db.totals.update_one({"_id": 1}, {"$inc": {"n": 1}}, upsert=True))
        await done(service.db.c.insert_one({"key": key}))
        return f"did {key}"

    return handle


async def fails_early() -> None:
    await asyncio.sleep(0.01)
    raise ValueError
