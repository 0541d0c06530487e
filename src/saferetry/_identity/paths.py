"""The paths into a call's arguments as a tree, so that their memory does not grow with depth."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from json.encoder import encode_basestring_ascii as as_json

Path = tuple[str, ...]  # a parameter's name, followed by keys and indexes


class Place:
    """What has been found at one path. There may be millions, so each part is None until needed.

    Attributes:
        values: descriptions of the values there.
        microseconds: those of the times there.
        document_id: for a mapping its `_id`, which is empty unless it is an ObjectId.
    """

    __slots__ = ("_children", "document_id", "microseconds", "values")

    def __init__(self) -> None:
        self.values: list[str] | None = None
        self.microseconds: list[str] | None = None
        self.document_id: str | None = None
        self._children: dict[str, Place] | None = None

    def child(self, key: str) -> Place:
        """Return the place whose path is longer by this key."""
        if self._children is None:
            self._children = {}
        return self._children.setdefault(key, Place())

    def descendants(self) -> Iterator[tuple[str, Place]]:
        """Yield the places below this one in the order of their paths.

        Each comes with its path as a JSON array, which lacks the closing bracket.
        """
        pending = [("[", iter(sorted((self._children or {}).items())))]
        while pending:
            prefix, siblings = pending[-1]
            for key, place in siblings:
                path = prefix + as_json(key)
                yield path, place
                if place._children:
                    pending.append((f"{path}, ", iter(sorted(place._children.items()))))
                    break
            else:
                pending.pop()


class PairHash:
    """The hash of `json.dumps` of a sorted list of paths with texts, which is never built.

    Attributes:
        is_empty: whether nothing has been added.
    """

    def __init__(self) -> None:
        self.is_empty = True
        self._hash = hashlib.sha256(b"[")

    def add(self, path: str, texts: list[str]) -> None:
        """Add the texts at the next path from `Place.descendants`."""
        for text in sorted(texts):
            separator = "" if self.is_empty else ", "
            self._hash.update(f"{separator}[{path}], {as_json(text)}]".encode())
            self.is_empty = False

    def finish(self) -> str:
        """Close the list, and return its hash."""
        self._hash.update(b"]")
        return self._hash.hexdigest()[:32]
