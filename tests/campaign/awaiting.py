"""Lets one coroutine function drive both the sync and the async client."""

import inspect


async def resolve(result):
    """Await the result of a call if it is awaitable; otherwise return it as it is."""
    return await result if inspect.isawaitable(result) else result


def run_sync(coroutine):
    """Run a coroutine without an event loop. It must use the sync client and never suspend."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a coroutine suspended in a sync worker")
