"""Keeps the data keys of client-side encryption out of a handler's transaction.

libmongocrypt caches each key with its names. If a rollback removed a new key, the next attempt
would still encrypt with it, and commit a value that nobody can decrypt. So keys are created and
named outside the transaction, as they are under `with_transaction`.

The transaction's snapshot lacks such a key, which has two consequences in `ServerTransaction`:

- Reads of the vault, even the handler's own `find_one`, stay outside too. That ends when the
  transaction writes to the vault, or the handler would find a key that its commit will delete.
- Other writes, such as `delete_key`, are statements, so that a failed handler destroys no key.
  The transaction is first replayed on a snapshot that has the new keys.
"""

from __future__ import annotations

import functools
from typing import Any

from pymongo.errors import PyMongoError

from saferetry._base.steps import Steps
from saferetry._driver.binding import current_transaction, run_outside_transaction
from saferetry._driver.encryption import KeyVaultCall, intercept_key_vault_calls
from saferetry._driver.types import AnyClient
from saferetry._transaction.outside import outside_transaction
from saferetry._transaction.transaction import ServerTransaction


@functools.cache
def install_key_vault_rules() -> None:
    """Patch `ClientEncryption`, once. Its calls outside handlers are unaffected."""
    intercept_key_vault_calls(read=_read_keys, change=_change_key)


def _read_keys(call: KeyVaultCall) -> Steps[Any]:
    if _transaction_on(call.client) is not None:
        return (yield call.send)
    # A vault's own client would be refused if it is on the same cluster.
    return (yield functools.partial(run_outside_transaction, _send(call), call.client))


def _send(call: KeyVaultCall) -> Steps[Any]:
    return (yield call.send)


def _change_key(call: KeyVaultCall) -> Steps[Any]:
    transaction = _transaction_on(call.client)
    with outside_transaction():
        if transaction is None:
            return (yield call.send)
        transaction.refuse_if_rolled_back()
        try:
            return (yield call.send)
        except PyMongoError as exc:
            transaction.on_error_outside(exc)
            raise
        finally:
            transaction.on_key_change(call.vault)


def _transaction_on(client: AnyClient) -> ServerTransaction | None:
    """Return the transaction of the running handler whose app has this client, if any."""
    transaction = current_transaction.get()
    while isinstance(transaction, ServerTransaction):
        if transaction.session.client is client:
            return transaction
        transaction = transaction.enclosing
    return None
