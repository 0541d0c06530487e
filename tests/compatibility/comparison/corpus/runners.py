"""Lets a case be written once, as a coroutine, for the sync and the async client."""

import asyncio
import functools
import inspect
import threading
from concurrent.futures import Future
from contextlib import contextmanager

import saferetry
from tests.compatibility.comparison.corpus.observations import describe


class Sync:
    """With the sync client, a case's coroutine never suspends."""

    name = "sync"
    client_class = saferetry.MongoClient

    def run(self, coroutine):
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value
        raise AssertionError("a sync case has suspended")

    def function(self, coroutine_function):
        """Return a plain function with the same parameters."""

        def function(*args, **kwargs):
            return self.run(coroutine_function(*args, **kwargs))

        functools.update_wrapper(function, coroutine_function)
        function.__signature__ = inspect.signature(coroutine_function)
        del function.__wrapped__  # or it would pass for a decorator of an async function
        return function

    def start(self, app, kafka, **options):
        ended = Future()

        def work():
            try:
                ended.set_result(app.run(kafka, **options))
            except Exception as exc:  # noqa: BLE001 - it is an observation
                ended.set_exception(exc)

        threading.Thread(target=work, daemon=True).start()
        return ended


class Async:
    """Runs all async cases of a process in one event loop, to which their clients are tied."""

    name = "async"
    client_class = saferetry.AsyncMongoClient

    def __init__(self):
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def function(self, coroutine_function):
        return coroutine_function

    def start(self, app, kafka, **options):
        return asyncio.run_coroutine_threadsafe(app.serve(kafka, **options), self._loop)


SYNC, ASYNC = RUNNERS = (Sync(), Async())


async def done(result):
    """Return the result of a call of either client."""
    return await result if inspect.iscoroutine(result) else result


async def outcome_of(function, *arguments):
    """Make a call, and describe what it returns or raises."""
    try:
        return f"returns {describe(await done(function(*arguments)))}"
    except Exception as exc:  # noqa: BLE001 - it is an observation
        return f"raises {describe(exc)}"


def crash_of(ended):
    """Describe the error that has ended a worker. The candidate must have none."""
    return ended.exception() and describe(ended.exception())


@contextmanager
def worker(runner, app, kafka, **options):
    """Run an app's worker during the block, and yield the future of its end."""
    ended = runner.start(app, kafka, **options)
    try:
        yield ended
    finally:
        app.stop()
        ended.exception()
