"""Recognizes the values that a client has decrypted when they turn up in a handler's result."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator, Mapping

from bson import UUID_SUBTYPE, Binary

from saferetry._base.clock import DATE_TYPES
from saferetry._values.models import leaves_of

_MIN_LENGTH = 4  # characters; a shorter value occurs by chance, as does a `bool`
_UUID_BYTES = 16


class DecryptedValues:
    """The decrypted values of one attempt, by the texts that show them. Thread-safe.

    The time of a search depends on the size of the result and not on the number of values, because
    a handler may read thousands of documents, and make a nested call for each.
    """

    def __init__(self) -> None:
        self._ciphertexts: dict[str, Binary] = {}
        self._lengths: dict[str, set[int]] = {}  # of those texts, by their first characters

    def __bool__(self) -> bool:
        return bool(self._ciphertexts)

    def add(self, ciphertext: Binary, value: object) -> None:
        """Note what a ciphertext has been decrypted to."""
        for text in list(_spellings_of(value)) or map(_outline_of, _documents_in(value)):
            self._ciphertexts[text] = ciphertext
            self._lengths.setdefault(text[:_MIN_LENGTH], set()).add(len(text))

    def ciphertext_shown_by(self, result: object) -> Binary | None:
        """Return the ciphertext of the longest decrypted value that a result holds, if any.

        A shorter one, such as a status, may also be in a document that has another key.
        """
        shown = filter(self._ciphertexts.__contains__, self._candidates_in(result))
        longest = max(shown, key=len, default=None)
        return None if longest is None else self._ciphertexts[longest]

    def _candidates_in(self, result: object) -> Iterator[str]:
        """Yield the parts of a result that may be decrypted values.

        A value can be part of a text, but not of a number, a time or an ID, in whose digits it
        would occur by chance.
        """
        for leaf in _telling_leaves_of(result):
            if isinstance(leaf, str | bytes):
                yield from self._candidates_in_text(_text_of(leaf))
            else:
                yield _text_of(leaf)
        for document in _documents_in(result):
            yield _outline_of(document)
            # Its keys count too, because a result may count patients by their diagnosis.
            yield from map(_text_of, _telling_leaves_of(list(document)))

    def _candidates_in_text(self, text: str) -> Iterator[str]:
        for start in range(len(text) - _MIN_LENGTH + 1):
            if lengths := self._lengths.get(text[start : start + _MIN_LENGTH]):
                for length in lengths.copy():  # another thread may be decrypting
                    if start + length <= len(text):
                        yield text[start : start + length]


def _spellings_of(value: object) -> Iterator[str]:
    """Yield the texts by which the parts of a decrypted value can be recognized."""
    for leaf in _telling_leaves_of(value):
        if len(text := _text_of(leaf)) >= _MIN_LENGTH:
            yield text
        if isinstance(leaf, DATE_TYPES[0]):
            yield dt.date.isoformat(leaf)  # which is all that a time's usual formats share


def _telling_leaves_of(value: object) -> Iterator[object]:
    """Leave out booleans and None, which would be taken for the texts "True" and "None"."""
    return (leaf for leaf in leaves_of(value) if not isinstance(leaf, bool | None))


def _text_of(leaf: object) -> str:
    if isinstance(leaf, Binary) and leaf.subtype == UUID_SUBTYPE and len(leaf) == _UUID_BYTES:
        return str(leaf.as_uuid())
    return leaf.decode(errors="surrogateescape") if isinstance(leaf, bytes) else str(leaf)


def _outline_of(document: Mapping[object, object]) -> str:
    """Return a text for a document, such as `{"diabetes": True}`, that is a secret only whole."""
    return repr([*document, *map(_text_of, leaves_of(document))])


def _documents_in(value: object) -> Iterator[Mapping[object, object]]:
    """Yield the mappings in a value that are not empty, including the value itself."""
    if isinstance(value, Mapping) and value:
        yield value
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _documents_in(item)
