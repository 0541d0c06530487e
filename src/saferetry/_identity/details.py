"""Version 2 of the fingerprint: the differences between arguments that version 1 cannot see.

A record holds both versions, so that each release finds one that it can compare. This one is
meaningful only for calls whose version 1 is equal. Changing either needs another version.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import hashlib
import json
import math
from collections.abc import Iterable, Mapping
from decimal import Decimal
from enum import Enum
from itertools import chain
from typing import Any

from bson import ObjectId

from saferetry._driver.topology import namespace_of
from saferetry._identity.canonical import encode
from saferetry._identity.values import reduce
from saferetry._values.models import is_model, is_secret
from saferetry._values.protobuf import without_struct
from saferetry._values.serialization import SCALAR_TYPES
from saferetry.errors import ConfigurationError

Path = tuple[str, ...]  # a parameter's name, followed by keys and indexes

_MAX_ID_HASHES = 1000  # bounds the record's size; more `_id`s share hashes


class ArgumentDetails:
    """Collects the details of a call's arguments, and compares them with stored ones.

    Args:
        normal: whether to describe the arguments' normal form, and not the exact one.

    Attributes:
        models: the Pydantic models and dataclass instances that were added.
        has_normal_form: whether a value was added whose two forms may differ.
    """

    def __init__(self, *, normal: bool) -> None:
        self.models: list[object] = []
        self.has_normal_form = False
        self._normal = normal
        self._values: list[tuple[Path, str]] = []
        self._microseconds: list[tuple[Path, str]] = []
        self._ids: dict[Path, str] = {}  # for every mapping; empty if its `_id` is no ObjectId

    def add(self, path: Path, value: object) -> None:
        """Add what the canonical BSON of a value leaves out."""
        if type(value) in SCALAR_TYPES:
            return
        if type(value) is dict or isinstance(value, Mapping):
            self._add_mapping(path, value if type(value) is dict else without_struct(value))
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
        else:
            self._add_beyond_bson(path, value)

    def _add_beyond_bson(self, path: Path, value: object) -> None:
        if isinstance(value, Decimal):
            self.has_normal_form = True
            if not self._normal:
                self._values.append((path, "not text"))
        elif isinstance(value, dt.date) or namespace_of(value) is not None:
            self._values.append((path, "not text"))
        elif reduced := reduce(value, normal=self._normal):
            if is_model(value):
                self.models.append(value)
                self.has_normal_form = True
            self._values.append((path, reduced.kind))
            self.add(path, reduced.content)
        elif isinstance(value, set | frozenset):
            for member in value:
                self._add_member(path, member)

    def _add_member(self, path: Path, member: object) -> None:
        """Add a value that has no position, and so shares its path with others."""
        details = ArgumentDetails(normal=self._normal)
        details.add_whole(path, member)
        self.has_normal_form |= details.has_normal_form
        self._values.append((path, json.dumps(details.as_document())))

    def add_whole(self, path: Path, value: object) -> None:
        """Add a value that version 1 leaves out entirely."""
        encoded = encode(path[0], value, normal=self._normal)
        self._values.append((path, hashlib.sha256(encoded).hexdigest()))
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
                if is_model(key) or is_secret(key):  # its text may hide a part of it
                    with contextlib.suppress(ConfigurationError):
                        self._add_member(path, [key, item])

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
            document["ids"] = " ".join(map(_hash_ids, self._group_ids(document["id_mask"])))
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
        return "ids" not in stored or self._ids_match(stored["id_mask"], stored["ids"].split())

    def _ids_match(self, mask: str, hashes: list[str]) -> bool:
        """Compare the `_id`s that both calls have.

        PyMongo adds one on insert. So a repeated call has more of them if it passes the same dict
        again, and fewer if an earlier handler that inserted the dict is skipped this time.
        """
        groups = self._group_ids(mask)
        if len(groups) != len(hashes):
            return False
        has_more = sum(map(bool, self._ids.values())) > sum(map(bool, chain(*groups)))
        return all(
            _hash_ids(group) == expected if any(group) else not has_more
            for group, expected in zip(groups, hashes, strict=True)
        )

    def _group_ids(self, mask: str) -> list[list[str]]:
        """Return the `_id` of each mapping whose bit is set in a hexadecimal mask, in groups."""
        bits = f"{int(mask, 16):b}".zfill(len(self._ids))
        paths = sorted(self._ids)
        ids = [self._ids[path] for path, bit in zip(paths, bits, strict=False) if bit == "1"]
        size = math.ceil(len(ids) / _MAX_ID_HASHES) or 1
        return [ids[start : start + size] for start in range(0, len(ids), size)]


def _hash_ids(ids: list[str]) -> str:
    return hashlib.sha256(",".join(ids).encode()).hexdigest()[:16]


def _hash(details: Iterable[tuple[Path, str]]) -> str:
    return hashlib.sha256(json.dumps(sorted(details)).encode()).hexdigest()[:32]
