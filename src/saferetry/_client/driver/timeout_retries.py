"""Adds a backoff to the retries that the driver makes under `timeoutMS` or `pymongo.timeout`.

Under such a timeout the driver retries until the time is up, and pauses only if the server reports
overload. Any other error that comes back at once would cause hundreds of sends a second. Here the
driver still decides what is retried, for how long, and which error is raised.
"""

import math
from collections.abc import Callable
from typing import Any

from pymongo.asynchronous import mongo_client as async_client
from pymongo.errors import PyMongoError
from pymongo.synchronous import mongo_client as sync_client

from saferetry._base import backoff
from saferetry._base.steps import Sleep, Steps
from saferetry._client.driver.backend import backend_of, is_async
from saferetry._client.driver.timeouts import available_time, clients_timeout
from saferetry._client.driver.types import AnyClient

# Waits before a retry after this error, for at least as long as the given backoff.
Pause = Callable[[Sleep, PyMongoError], Steps[None]]


class TimeoutBackoff:
    """Mixin for PyMongo's `_ClientConnectionRetryable`. Its first retry stays immediate.

    Attributes:
        pause: carries out each backoff, for the creator to set; None to only sleep.
    """

    pause: Pause | None = None

    # The driver's attributes.
    _client: AnyClient
    _attempt_number: int
    _check_last_error: Callable[..., None]
    _last_error: PyMongoError | None
    _max_retries: float  # finite without a timeout, and once the driver backs off from overload

    def retry_until_timeout(self) -> None:
        """Retry as the driver does if a timeout is already in force when it creates this object."""
        self._max_retries = math.inf

    def select_server(self) -> Any:
        """Wait until a suitable server is known; the async client returns an awaitable."""
        return super()._get_server()  # type: ignore[misc]  # mixin

    def _get_server(self) -> Any:
        """Begin an attempt. The driver holds no connection at this point."""
        if self._attempt_number > 1 and self._max_retries == math.inf:
            return backend_of(self._client).run(self._select_after_backoff())
        return super()._get_server()  # type: ignore[misc]  # mixin

    def _select_after_backoff(self) -> Steps[Any]:
        wait = backoff.OPERATION.after(self._attempt_number - 1)
        sleep = Sleep(min(wait, available_time() / 2))  # the other half belongs to the attempt
        if self.pause is None or self._last_error is None:
            yield sleep
        else:
            yield from self.pause(sleep, self._last_error)
            self._check_last_error(check_csot=True)  # raises it if the time is up
        return (yield self.select_server)


_SyncRetries = type("Retries", (TimeoutBackoff, sync_client._ClientConnectionRetryable), {})
_AsyncRetries = type("Retries", (TimeoutBackoff, async_client._ClientConnectionRetryable), {})


def send_with_backoff(
    client: AnyClient, arguments: dict[str, Any], pause: Pause | None
) -> Steps[Any]:
    """Do what the driver's `_retry_internal` does with these arguments, but with the backoff."""
    retries_class = _AsyncRetries if is_async(client) else _SyncRetries
    with clients_timeout(client):
        retries = retries_class(client, **arguments)
        retries.pause = pause
        return (yield retries.run)
