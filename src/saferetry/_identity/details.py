"""Version 2 of the fingerprint: the differences between arguments that version 1 cannot see.

A record holds both versions, so that each release finds one that it can compare. This one is
meaningful only for calls whose version 1 is equal. Changing either needs another version.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import json
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from enum import Enum
from typing import Any

from bson import ObjectId

from saferetry._driver.topology import namespace_of
from saferetry._serialization import SCALAR_TYPES

Path = tuple[str, ...]  # a parameter's name, followed by keys and indexes


class ArgumentDetails:
    """Collects the details of a call's arguments, and compares them with stored ones.

    Args:
        encode: returns the canonical BSON of a value, given the name of its parameter.
    """

    def __init__(self, encode: Callable[[str, object], bytes]) -> None:
        self._encode = encode
        self._values: list[tuple[Path, str]] = []
        self._microseconds: list[tuple[Path, str]] = []
        self._ids: dict[Path, str] = {}  # for every mapping; empty if its `_id` is no ObjectId

    def add(self, path: Path, value: object) -> None:
        """Add what the canonical BSON of a value leaves out."""
        if type(value) in SCALAR_TYPES:
            return
        if type(value) is dict or isinstance(value, Mapping):
            self._add_mapping(path, value)
        elif isinstance(value, list | tuple):
            for index, item in enumerate(value):
                if type(item) not in SCALAR_TYPES:
                    self.add((*path, str(index)), item)
        elif isinstance(value, Enum):
            if value != value.value:  # an `IntEnum` or `StrEnum` equals its value
                self._values.append((path, f"enum {type(value).__name__}"))
            self.add(path, value.value)
        elif isinstance(value, dt.datetime):
            if value.microsecond % 1000:
                self._microseconds.append((path, str(value.microsecond)))
        elif isinstance(value, Decimal | dt.date) or namespace_of(value) is not None:
            self._values.append((path, "not text"))

    def add_whole(self, path: Path, value: object) -> None:
        """Add a value that version 1 leaves out entirely."""
        self._values.append((path, hashlib.sha256(self._encode(path[0], value)).hexdigest()))
        self.add(path, value)

    def _add_mapping(self, path: Path, mapping: Mapping[Any, Any]) -> None:
        document_id = mapping.get("_id")
        self._ids[path] = str(document_id) if isinstance(document_id, ObjectId) else ""
        if type(mapping) is not dict:
            self._add_repeated_fields(path, mapping)
        for key, item in mapping.items():
            if isinstance(key, str):
                if type(item) not in SCALAR_TYPES:
                    self.add((*path, key), item)
            elif str(key) in mapping:  # version 1 keeps only one of the two
                self.add_whole((*path, f"\0{key}"), [item, mapping[str(key)]])
            else:
                self._values.append(((*path, str(key)), "key is not text"))
                self.add((*path, str(key)), item)

    def _add_repeated_fields(self, path: Path, mapping: Mapping[Any, Any]) -> None:
        """Add all values of a web framework's form or query, where indexing returns only one."""
        get_all = getattr(type(mapping), "getlist", None) or getattr(type(mapping), "getall", None)
        if get_all is not None:
            for key in set(mapping):
                if len(values := get_all(mapping, key)) > 1:
                    self.add_whole((*path, str(key)), values)

    def as_document(self) -> dict[str, str]:
        """Return the form that is stored, which is empty for most calls."""
        document = {}
        if self._values:
            document["values"] = _hash(self._values)
        if self._microseconds:
            document["microseconds"] = _hash(self._microseconds)
        if any(self._ids.values()):
            bits = "".join("1" if self._ids[path] else "0" for path in sorted(self._ids))
            document["id_mask"] = f"{int(bits, 2):x}"
            document["ids"] = self._hash_ids(document["id_mask"])
        return document

    def matches(self, stored: Mapping[str, str]) -> bool:
        """Return whether this call repeats the one that stored these details."""
        own = self.as_document()
        if own.get("values") != stored.get("values"):
            return False
        # A datetime that was read back from MongoDB has lost its microseconds.
        both_are_precise = "microseconds" in own and "microseconds" in stored
        if both_are_precise and own["microseconds"] != stored["microseconds"]:
            return False
        # An `_id` that the first call lacked is ignored, because PyMongo adds one on insert.
        return "ids" not in stored or self._hash_ids(stored["id_mask"]) == stored["ids"]

    def _hash_ids(self, mask: str) -> str:
        """Hash the `_id` of each mapping whose bit is set in a hexadecimal mask."""
        bits = f"{int(mask, 16):b}".zfill(len(self._ids))
        ids = sorted(self._ids.items())
        return _hash(each for each, bit in zip(ids, bits, strict=False) if bit == "1")


def _hash(details: Iterable[tuple[Path, str]]) -> str:
    return hashlib.sha256(json.dumps(sorted(details)).encode()).hexdigest()[:32]
