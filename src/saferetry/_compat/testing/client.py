"""A `MockClient` over any mongomock client, with scheduled failures."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from pymongo.errors import ServerSelectionTimeoutError

from saferetry._base.error_codes import classify
from saferetry._base.proof import NO_CONNECTION, NOTHING_SENT
from saferetry._base.steps import Steps, run
from saferetry._compat import decisions
from saferetry._compat.budget import sleep
from saferetry._compat.calls import METHODS, Call
from saferetry._compat.errors import UsageError
from saferetry._compat.interception import is_bookkeeping, observe
from saferetry._compat.records import current_record
from saferetry._compat.settings import settings_of
from saferetry._compat.testing.faults import Faults
from saferetry._driver.binding import current_transaction
from saferetry._driver.types import AnyClient
from saferetry._retry.client_state import live_clients, new_state
from saferetry._retry.retry_log import CallLabel
from saferetry._transaction.budget import RetryBudget
from saferetry._transaction.deployment import DeployedState
from saferetry.settings import Settings
from saferetry.testing._mock_client import MockClient, _Adapter
from saferetry.testing._mongomock import mongomock
from saferetry.testing._transaction import MemoryDeployment, MemoryTransaction


class LegacyMockClient(MockClient):
    """Shares its data and transactions with the other clients of the same mongomock server."""

    def __init__(self, wrapped: Any, settings: Settings | None) -> None:
        _Adapter.__init__(self, wrapped, self)  # `MockClient` would create another server
        self.topology_description = mock.Mock(server_descriptions=dict)
        queue = vars(wrapped._store).setdefault("_saferetry_transactions", [])
        state = new_state(settings)
        self._saferetry = DeployedState(
            state.settings,
            variables=state.variables,
            deployment=_FaultyDeployment(str(id(wrapped._store)), queue),
        )
        self._self_faults = Faults()
        live_clients[id(self)] = self


class _FaultyDeployment(MemoryDeployment):
    def new_transaction(
        self,
        client: AnyClient,
        label: CallLabel,
        budget: RetryBudget,
        _is_completed_elsewhere: Callable[[], Steps[bool]],
    ) -> MemoryTransaction:
        return _FaultyTransaction(client, label.digest, budget, self._queue)

    def call(
        self,
        client: AnyClient,
        owner: Any,
        method: str,
        execute: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        /,
    ) -> Any:
        wrapped = owner.__wrapped__
        is_operation = isinstance(wrapped, mongomock.Collection | mongomock.Database)
        if not (is_operation and method in METHODS):
            return execute(*args, **kwargs)

        def send(*arguments: Any, **options: Any) -> Any:
            return run(_send(call, partial(execute, *arguments, **options)))

        namespace = wrapped.full_name if isinstance(wrapped, mongomock.Collection) else wrapped.name
        call = _MemoryCall(client, owner, namespace, method, send, args, dict(kwargs))
        return run(observe(call))


class _MemoryCall(Call):
    allows_pipeline_updates = False

    def client_retries_writes(self) -> Steps[bool]:
        yield from ()
        return True  # `_send` does


class _FaultyTransaction(MemoryTransaction):
    def commit(self) -> Steps[None]:
        while fault := faults(self.session.client).take("commit_transaction"):
            if not fault.is_applied:
                raise fault.new_error()
        yield from super().commit()


def mock_client(
    host: str = "mongodb://localhost/test", settings: Settings | None = None, **options: Any
) -> LegacyMockClient:
    """Return a client of a new in-memory server."""
    return LegacyMockClient(mongomock.MongoClient(host, **options), settings or Settings())


def faults(client: object) -> Faults:
    """Return the scheduled failures of an in-memory client."""
    if not isinstance(client, LegacyMockClient):
        raise UsageError("faults takes a client from mock_client(), or a wrapped mongomock client")
    return client._self_faults


def _send(call: Call, operation: Callable[[], Any]) -> Steps[Any]:
    """Imitate the client's retries, and a server that applies a retryable write once."""
    settings = settings_of(call.client)
    collection = call.namespace.partition(".")[2]
    results: list[Any] = []
    was_sent = False
    while True:
        fault = faults(call.client).take(call.method, collection, is_marker=is_bookkeeping(call))
        if not results and (fault is None or fault.is_applied):
            results.append((yield operation))
        if fault is None:
            return results[0]
        error = fault.new_error()
        if isinstance(transaction := current_transaction.get(), MemoryTransaction):
            transaction.lifecycle.doom(error, retry=classify(error).may_pass)
            raise error
        was_sent |= not isinstance(error, ServerSelectionTimeoutError)
        is_safe = call.is_retryable or not (call.may_write and was_sent)
        if not (current_record() and classify(error).may_pass and is_safe):
            raise error
        if call.attempts >= settings.max_attempts:
            decisions.report("given up", str(call), "attempts")
            if not was_sent:
                error.add_note(NO_CONNECTION + NOTHING_SENT)
            raise error
        wait = settings.delay(call.attempts)
        decisions.report("resent", str(call), wait=wait)
        yield sleep(wait)
        call.attempts += 1
