"""Encrypts a stored result if it holds a value that `auto_encryption_opts` has decrypted.

The result gets that value's data key, and the client decrypts it by itself when a repeat reads the
record. Any other result stays in clear, so that an erasure can be repeated although it has deleted
the key of what it read.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator, Mapping
from functools import partial

from bson import UUID_SUBTYPE, Binary

from saferetry._base.clock import DATE_TYPES
from saferetry._base.steps import Steps
from saferetry._driver.binding import run_outside_transaction, transaction_of
from saferetry._driver.decryption import Decrypted, encrypt_like, is_ciphertext
from saferetry._driver.types import AnySession
from saferetry._transaction.base import Transaction
from saferetry._values.adapter import data_in
from saferetry._values.codec import Encoded
from saferetry._values.models import leaves_of
from saferetry._values.serialization import codec_of

_MIN_LENGTH = 4  # characters; a shorter value occurs by chance, as does a `bool`
_UUID_BYTES = 16


def sealed_fields(
    fields: Mapping[str, object], result: Encoded, session: AnySession
) -> Steps[dict[str, Binary]]:
    """Return the encrypted form of the fields that hold a result, or nothing if they need none."""
    transaction = transaction_of(session)
    if not (isinstance(transaction, Transaction) and transaction.decrypted):
        return {}
    ciphertext = _ciphertext_shown_by(result, transaction.decrypted.copy())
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


def _ciphertext_shown_by(result: Encoded, decrypted: Decrypted) -> Binary | None:
    """Return the ciphertext of the longest decrypted value that a result holds, if any.

    A shorter one, such as a status, may also be in a document that has another key. A value can be
    part of a text, but not of a number, a time or an ID, in whose digits it would occur by chance.
    """
    exact = data_in(result.typed["json"]) if result.typed else None  # it shows a `SecretStr` too
    forms = [result.plain, exact]
    leaves = list(leaves_of(forms))
    whole_values = set(map(_text_of, [*leaves, *leaves_of(list(_keys_in(forms)))]))
    texts = "\0".join(_text_of(each) for each in leaves if isinstance(each, str | bytes))
    secrets = {text: each for each, value in decrypted.items() for text in _spellings_of(value)}
    for text in sorted(secrets, key=len, reverse=True):
        if text in whole_values or text in texts:
            return secrets[text]
    return None


def _spellings_of(value: object) -> Iterator[str]:
    """Yield the texts by which the parts of a decrypted value can be recognized."""
    for leaf in leaves_of(value):
        if not isinstance(leaf, bool | None) and len(text := _text_of(leaf)) >= _MIN_LENGTH:
            yield text
        if isinstance(leaf, DATE_TYPES[0]):
            yield dt.date.isoformat(leaf)  # which is all that a time's usual formats share


def _text_of(leaf: object) -> str:
    if isinstance(leaf, Binary) and leaf.subtype == UUID_SUBTYPE and len(leaf) == _UUID_BYTES:
        return str(leaf.as_uuid())
    return leaf.decode(errors="surrogateescape") if isinstance(leaf, bytes) else str(leaf)


def _keys_in(value: object) -> Iterator[object]:
    """Yield the keys of all mappings, because a result may count patients by their diagnosis."""
    if isinstance(value, Mapping):
        yield from value
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _keys_in(item)
