"""Recognizes the values that a client has decrypted when they turn up in a handler's result."""

import datetime as dt
import re
from collections.abc import Collection, Iterator, Mapping

from bson import UUID_SUBTYPE, Binary

from saferetry._base.clock import DATE_TYPES
from saferetry._values.models import leaves_of

_MIN_LENGTH = 4  # characters; a shorter value occurs by chance, as does a `bool`
_PREFIX_GROWTH = 4  # each prefix in the index is this many times as long as the one before
_MAX_PREFIX = 256  # characters; in a uniform value, such as zeros, each matches at every position
_MAX_SCANS = 100  # a scan for one value is several hundred times as fast as a walk with the index
_UUID_BYTES = 16
# Not a bare date, which a handler may have put together from an encrypted year of birth.
_ISO_TIME = re.compile(r"(?<!\d)\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d{1,6})?(?!\d)")


class DecryptedValues:
    """The decrypted values of one attempt, by the texts that show them. Thread-safe.

    Beyond a few values, the time of a search depends on the size of the result and not on their
    number, because a handler may read thousands of documents, and make a nested call for each.
    """

    def __init__(self) -> None:
        self._ciphertexts: dict[str, Binary] = {}
        # The lengths of those texts, by their longest prefix in the index. The shorter prefixes
        # lead there, so that a common first word does not make a search try every length.
        self._lengths: dict[str, set[int]] = {}
        self._has_outlines = False

    def __bool__(self) -> bool:
        return bool(self._ciphertexts)

    def add(self, ciphertext: Binary, value: object) -> None:
        """Note what a ciphertext has been decrypted to."""
        texts = list(_spellings_of(value))
        if not texts and (texts := list(_outlines_in(value))):
            self._has_outlines = True
        for text in texts:
            self._ciphertexts[text] = ciphertext
            size = _MIN_LENGTH
            while size * _PREFIX_GROWTH <= min(len(text), _MAX_PREFIX):
                self._lengths.setdefault(text[:size], set())
                size *= _PREFIX_GROWTH
            self._lengths.setdefault(text[:size], set()).add(len(text))

    def ciphertext_shown_by(self, result: object, public: Collection[str] = ()) -> Binary | None:
        """Return the ciphertext of the longest decrypted value that a result holds, if any.

        A shorter one, such as a status, may also be in a document that has another key.

        Args:
            result: a handler's result.
            public: texts that are no secret where they are a whole part of the result.
        """
        shown = filter(self._ciphertexts.__contains__, self._candidates_in(result, public))
        longest = max(shown, key=len, default=None)
        return None if longest is None else self._ciphertexts[longest]

    def _candidates_in(self, result: object, public: Collection[str] = ()) -> Iterator[str]:
        """Yield the parts of a result that may be decrypted values.

        A value can be part of a text, but not of a number, a time or an ID, in whose digits it
        would occur by chance.
        """
        for leaf in _telling_leaves_of(result):
            if (text := _text_of(leaf)) not in public:
                yield from self._values_in_text(text) if isinstance(leaf, str | bytes) else [text]
        if self._has_outlines:
            yield from _outlines_in(result)
        for container in _containers_in(result):
            if isinstance(container, Mapping):  # a result may count patients by their diagnosis
                keys = map(_text_of, _telling_leaves_of(list(container)))
                yield from (key for key in keys if key not in public)

    def _values_in_text(self, text: str) -> list[str]:
        """Return the values in a text, except for digits within a time, such as its year."""
        found = self._search(text)
        if not any(map(str.isdigit, found)):
            return found
        outside_times = set(self._search(_ISO_TIME.sub("\0", text)))
        return [each for each in found if each in outside_times or not each.isdigit()]

    def _search(self, text: str) -> list[str]:
        if len(self._ciphertexts) <= min(_MAX_SCANS, len(text)):
            return [each for each in self._ciphertexts.copy() if each in text]
        return list(dict.fromkeys(filter(self._ciphertexts.__contains__, self._look_up(text))))

    def _look_up(self, text: str) -> Iterator[str]:
        """Yield the parts of a text that have the prefix and the length of a value."""
        for start in range(len(text) - _MIN_LENGTH + 1):
            size = _MIN_LENGTH
            while (lengths := self._lengths.get(text[start : start + size])) is not None:
                for length in lengths.copy():  # another thread may be decrypting
                    if start + length <= len(text):
                        yield text[start : start + length]
                size *= _PREFIX_GROWTH
                if start + size > len(text):
                    break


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


def _outlines_in(value: object) -> Iterator[str]:
    """Yield texts for secrets of short parts, such as `{"diabetes": True}` or `["E11", "I10"]`."""
    for container in _containers_in(value):
        if isinstance(container, Mapping):
            yield repr([*container, *map(_text_of, leaves_of(container))])
        elif all(isinstance(item, str | int | float) for item in container):
            texts = list(map(_text_of, _telling_leaves_of(container)))
            if sum(map(len, texts)) >= _MIN_LENGTH:
                yield repr(tuple(texts))


def _containers_in(value: object) -> Iterator[Collection[object]]:
    """Yield the mappings and lists in a value that are not empty, including the value itself."""
    if isinstance(value, Mapping | list | tuple) and value:
        yield value
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _containers_in(item)
