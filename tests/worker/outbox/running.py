"""Run a service's app beside an `async def` test."""

import asyncio
from contextlib import asynccontextmanager

from tests.support import eventually
from tests.support.driving import done

TIMEOUT = 60


@asynccontextmanager
async def running(service, kafka=None, **options):
    """Yield a function that waits for a condition; on exit, stop the app and raise its error."""
    await done(service.db.command("ping"))  # ties an async client to this event loop
    run = asyncio.create_task(asyncio.to_thread(service.app.run, kafka, **options))
    try:
        yield lambda condition: asyncio.to_thread(
            eventually, lambda: run.done() or condition(), TIMEOUT
        )
    finally:
        while not run.done():
            service.app.stop()
            await asyncio.wait([run], timeout=0.05)
        await run


def committing(service):
    """Return a coroutine function that makes a call in a handler, and commits."""
    calls = []

    @service.once()
    async def handle(key):
        await done(calls[key]())

    async def commit(function, *args, **kwargs):
        calls.append(lambda: function(*args, **kwargs))
        await done(handle(len(calls) - 1))

    return commit


def pending(service, **query):
    """Return the documents in the outbox."""
    return list(service.plain_db.saferetry_outbox.find(query))
