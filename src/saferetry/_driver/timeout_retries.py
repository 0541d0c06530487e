"""Adds a backoff to the retries that the driver makes under `timeoutMS` or `pymongo.timeout`.

Under such a timeout the driver retries until the time is up, and pauses only if the server reports
overload. Any other error that comes back at once would cause hundreds of sends a second. Here the
driver still decides what is retried, for how long, and which error is raised.
"""

from __future__ import annotations

import math
from typing import Any

from pymongo.asynchronous import mongo_client as async_client
from pymongo.synchronous import mongo_client as sync_client

from saferetry._base import backoff
from saferetry._base.steps import Sleep, Steps
from saferetry._driver.backend import backend_of, is_async
from saferetry._driver.timeouts import available_time, clients_timeout
from saferetry._driver.types import AnyClient


class TimeoutBackoff:
    """Mixin for PyMongo's `_ClientConnectionRetryable`. Its first retry stays immediate."""

    # The driver's attributes.
    _client: AnyClient
    _attempt_number: int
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
        yield Sleep(min(wait, available_time() / 2))  # the other half belongs to the attempt
        return (yield self.select_server)


_SyncRetries = type("Retries", (TimeoutBackoff, sync_client._ClientConnectionRetryable), {})
_AsyncRetries = type("Retries", (TimeoutBackoff, async_client._ClientConnectionRetryable), {})


def send_with_backoff(client: AnyClient, arguments: dict[str, Any]) -> Steps[Any]:
    """Do what the driver's `_retry_internal` does with these arguments, but with the backoff."""
    retries_class = _AsyncRetries if is_async(client) else _SyncRetries
    with clients_timeout(client):
        return (yield retries_class(client, **arguments).run)
