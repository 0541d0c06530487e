"""Run an app that consumes no topic beside a synchronous test."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from saferetry import App
from tests.support import eventually


@contextmanager
def running(app: App, kafka: str | None = None) -> Iterator[None]:
    """Run the app in the background; on exit, stop it and raise its error, if any."""
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(app.run, kafka)
        try:
            yield
        finally:
            eventually(lambda: app.stop() or run.done())  # a stop before the start has no effect
    run.result()
