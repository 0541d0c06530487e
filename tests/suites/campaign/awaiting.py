"""Lets one coroutine function drive both the sync and the async client."""

import asyncio
import inspect
import threading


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


class LoopThread:
    """A context manager that runs an event loop in a thread, and cancels its tasks at the end."""

    def __enter__(self):
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.run(_cancel_other_tasks())
        self.call_soon(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def run(self, coroutine):
        """Run a coroutine in the loop, and return its result to the calling thread."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def call_soon(self, function):
        """Call a function in the loop, without waiting for it."""
        self._loop.call_soon_threadsafe(function)


async def _cancel_other_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
