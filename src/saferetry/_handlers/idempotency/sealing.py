"""Encrypts a stored result if it holds a value that `auto_encryption_opts` has decrypted.

The result gets that value's data key, and the client decrypts it by itself when a repeat reads the
record. Any other result stays in clear, so that an erasure can be repeated although it has deleted
the key of what it read.
"""

from collections.abc import Mapping
from functools import partial

from bson import Binary

from saferetry._base.steps import Steps
from saferetry._client.driver.binding import run_outside_transaction, transaction_of
from saferetry._client.driver.decryption import encrypt_like, is_ciphertext
from saferetry._client.driver.types import AnySession
from saferetry._engine.transaction.base import Transaction
from saferetry._handlers.identity.keys import parts_of_key
from saferetry._values.adapter import data_in
from saferetry._values.codec import Encoded
from saferetry._values.serialization import codec_of


def sealed_fields(
    fields: Mapping[str, object], result: Encoded, key: str, session: AnySession
) -> Steps[dict[str, Binary]]:
    """Return the encrypted form of the fields that hold a result, or nothing if they need none."""
    transaction = transaction_of(session)
    if not (isinstance(transaction, Transaction) and transaction.decrypted):
        return {}
    exact = data_in(result.typed["json"]) if result.typed else None  # it shows a `SecretStr` too
    # The record's `_id` shows the idempotency key in any case.
    ciphertext = transaction.decrypted.ciphertext_shown_by([result.plain, exact], parts_of_key(key))
    if ciphertext is None:
        return {}
    client = session.client
    sealed = {}
    for name, content in fields.items():
        if content is not None and not is_ciphertext(content):
            steps = encrypt_like(client, content, ciphertext, codec_of(client))
            # In a nested call, a lookup of the key would otherwise join the transaction.
            sealed[name] = yield partial(run_outside_transaction, steps, client)
    return sealed
