"""Keeps a data key that may yet be rolled back out of libmongocrypt's cache.

libmongocrypt caches each key with its names for a minute. If a rollback removed a new key, the next
attempt would still encrypt with it, and commit a value that nobody can decrypt. So once an attempt
has created or named a key, it uses a cache of its own, which ends with it.

The key itself stays in the transaction. If it survived a rollback, the rerun of "if there is no
key, create it and store the customer" would find the key and never store the customer.

A vault with a client of its own cannot join the transaction. Its keys are created and read outside,
as they are under `with_transaction`, and so are never rolled back. A rollback then logs a warning.
It cannot refuse the rerun, because a handler that only looks its key up first is correct.
"""

import functools
from collections.abc import Iterator
from typing import Any

from saferetry._base.steps import Steps
from saferetry._client.driver.binding import current_transaction, run_outside_transaction
from saferetry._client.driver.decryption import Collector
from saferetry._client.driver.encryption import KeyCaches, KeyVaultCall, intercept_encryption
from saferetry._client.driver.types import AnyClient
from saferetry._engine.transaction.context import calling_attempts
from saferetry._engine.transaction.outside import outside_transaction
from saferetry._engine.transaction.transaction import ServerTransaction


@functools.cache
def install_key_vault_rules() -> None:
    """Patch PyMongo's encryption, once. Its calls outside handlers are unaffected."""
    intercept_encryption(
        read=_read_keys, change=_change_key, caches=_caches_for, collectors=_collectors
    )


def _collectors() -> list[tuple[AnyClient, Collector]]:
    running = (each for each in calling_attempts.get() if not each.has_ended)
    return [(each.session.client, each.decrypted.add) for each in running]


def _read_keys(call: KeyVaultCall) -> Steps[Any]:
    if _transaction_on(call.client) is not None:
        return (yield call.send)
    # A vault's own client would be refused if it is on the same cluster.
    return (yield functools.partial(run_outside_transaction, _send(call), call.client))


def _send(call: KeyVaultCall) -> Steps[Any]:
    return (yield call.send)


def _change_key(call: KeyVaultCall) -> Steps[Any]:
    if (transaction := _transaction_on(call.client)) is not None:
        transaction.key_caches = transaction.key_caches or KeyCaches()
        transaction.key_caches.clear()  # a cached name may be about to mean another key
        return (yield call.send)
    for transaction in _running_transactions():
        transaction.note_lasting_key()  # beforehand, because an error may hide a success
    with outside_transaction():
        return (yield call.send)


def _caches_for(client: AnyClient) -> KeyCaches | None:
    transaction = _transaction_on(client)
    return None if transaction is None else transaction.key_caches


def _transaction_on(client: AnyClient) -> ServerTransaction | None:
    """Return the transaction of the running handler whose app has this client, if any."""
    return next((each for each in _running_transactions() if each.session.client is client), None)


def _running_transactions() -> Iterator[ServerTransaction]:
    """Yield the running handler's transaction, and those of its callers on other clusters."""
    transaction = current_transaction.get()
    while isinstance(transaction, ServerTransaction):
        yield transaction
        transaction = transaction.enclosing
