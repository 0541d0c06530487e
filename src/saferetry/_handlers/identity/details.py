"""Version 2 of the fingerprint: the differences between arguments that version 1 cannot see.

A record holds both versions, except that one of release 0.2 has only version 1. This one is
meaningful only for calls whose version 1 is equal. Changing either needs another version.
"""

import contextlib
import datetime as dt
import hashlib
import json
import math
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from itertools import chain
from typing import Any
from uuid import UUID

from bson import CodecOptions, ObjectId

from saferetry._client.driver.topology import namespace_of
from saferetry._handlers.identity.canonical import encode
from saferetry._handlers.identity.guessable import (
    guessable_text_in,
    guessable_values_in,
    password_fields_of,
)
from saferetry._handlers.identity.paths import PairHash, Path, Place
from saferetry._handlers.identity.values import content_of, kind_of_model, reduce, repeated_fields
from saferetry._values.models import is_mere_model_class, is_model, is_secret
from saferetry._values.protobuf import without_struct
from saferetry._values.serialization import SCALAR_TYPES, STANDARD_CODEC
from saferetry.errors import ConfigurationError

_WITHOUT_DETAILS = SCALAR_TYPES | {ObjectId, UUID}
_MAX_ID_HASHES = 1000  # bounds the record's size; more `_id`s share hashes


class ArgumentDetails:
    """Collects the details of a call's arguments, and compares them with stored ones.

    Args:
        normal: whether to describe the arguments' normal form, and not the exact one.

    Attributes:
        models: the Pydantic models and dataclass instances that were added.
        has_normal_form: whether a value was added whose two forms may differ.
        secrets: those of the added secrets that could be guessed.
        codec: decides which values have a form. It applies to those that are added next.
    """

    def __init__(self, *, normal: bool) -> None:
        self.models: list[object] = []
        self.has_normal_form = False
        self.secrets: list[bytes] = []
        self.codec: CodecOptions[Any] = STANDARD_CODEC
        self._normal = normal
        self._root = Place()
        self._is_empty = True  # whether nothing has been found but mappings without an `_id`

    def add(self, path: Path, value: object) -> None:
        """Add what the canonical BSON of a value leaves out."""
        if type(value) not in _WITHOUT_DETAILS:
            self._add(self._root, path, value)

    def add_whole(self, path: Path, value: object) -> None:
        """Add a value that version 1 leaves out entirely."""
        encoded = encode(path[0], value, normal=self._normal, codec=self.codec)
        self._describe(self._root.at(path), hashlib.sha256(encoded).hexdigest())
        self.add(path, value)

    def add_password(self, value: object) -> None:
        """Note the secrets in a parameter or a field whose name marks it as a password."""
        self.secrets += guessable_text_in(value, normal=self._normal)

    def _add(self, above: Place, path: Path, value: Any) -> None:
        """Add a value, given any place on its path. It gets its own only to record something."""
        kind: type = type(value)
        if kind is dict:
            self._add_mapping(above.at(path), path, value)
        elif kind is Decimal:
            self._add_beyond_bson(above, path, value)
        elif is_mere_model_class(kind):
            place = above.at(path)
            content = content_of(value, normal=self._normal)
            self._note_model(value, kind, content)
            self._describe(place, kind_of_model(value))
            self._add_mapping(place, path, content)
        elif kind is not list and isinstance(value, Mapping):
            self._add_mapping(above.at(path), path, without_struct(value))
        elif isinstance(value, (list, tuple)):
            for index, item in enumerate(value):
                if type(item) not in _WITHOUT_DETAILS:
                    self._add(above, (*path, str(index)), item)
        elif isinstance(value, Enum):
            if value != value.value:  # an `IntEnum` or `StrEnum` equals its value
                self._describe(above.at(path), f"enum {type(value).__name__}")
            self.add(path, value.value)
        elif isinstance(value, dt.datetime):
            if value.microsecond % 1000:
                self._note_microseconds(above.at(path), value)
        else:
            self._add_beyond_bson(above, path, value)

    def _note_model(self, model: object, kind: type, content: Any) -> None:
        self.models.append(model)
        self.has_normal_form = True
        for name in password_fields_of(kind):
            self.add_password(content.get(name))

    def _note_microseconds(self, place: Place, time: dt.datetime) -> None:
        place.microseconds = [*(place.microseconds or ()), str(time.microsecond)]
        self._is_empty = False

    def _describe(self, place: Place, description: str) -> None:
        if place.values is None:
            place.values = []
        place.values.append(description)
        self._is_empty = False

    def _add_beyond_bson(self, above: Place, path: Path, value: object) -> None:
        if isinstance(value, Decimal):
            self.has_normal_form = True
            if not self._normal:
                self._describe(above.at(path), "not text")
        elif isinstance(value, dt.date) or namespace_of(value) is not None:
            self._describe(above.at(path), "not text")
        elif reduced := reduce(value, normal=self._normal):
            if is_model(value):
                self._note_model(value, type(value), reduced.content)
            elif is_secret(value):
                self.secrets += guessable_values_in(value, normal=self._normal, codec=self.codec)
            self._describe(above.at(path), reduced.kind)
            self.add(path, reduced.content)
        elif isinstance(value, set | frozenset):
            for member in value:
                self._add_member(above.at(path), path, member, self.codec)

    def _add_member(
        self, place: Place, path: Path, member: object, codec: CodecOptions[Any]
    ) -> None:
        """Add a value that has no position, and so shares its path with others."""
        details = ArgumentDetails(normal=self._normal)
        details.codec = codec
        details.add_whole(path, member)
        self.has_normal_form |= details.has_normal_form
        self.secrets += details.secrets
        self._describe(place, json.dumps(details.as_document()))

    def _add_mapping(self, place: Place, path: Path, mapping: Mapping[Any, Any]) -> None:
        document_id = mapping.get("_id")
        place.document_id = ""
        if document_id is not None and isinstance(document_id, ObjectId):
            place.document_id = str(document_id)
            self._is_empty = False
        if type(mapping) is not dict:
            for key, values in repeated_fields(mapping).items():
                self.add_whole((*path, str(key)), values)
        for key, item in mapping.items():
            if isinstance(key, str):
                if type(item) not in _WITHOUT_DETAILS:
                    self._add(place, (*path, key), item)
            elif str(key) in mapping:  # version 1 keeps only one of the two
                self.add_whole((*path, f"\0{key}"), [item, mapping[str(key)]])
            else:
                item_path = (*path, str(key))
                self._describe(place.at(item_path), "key is not text")
                self.add(item_path, item)
                if is_model(key) or is_secret(key):  # its text may hide a part of it
                    with contextlib.suppress(ConfigurationError):
                        self._add_member(place, path, [key, item], STANDARD_CODEC)

    def as_document(self) -> dict[str, str]:
        """Return the form that is stored, which is empty for most calls."""
        if self._is_empty:
            return {}
        values, microseconds = PairHash(), PairHash()
        ids = []
        for path, place in self._root.descendants():
            if place.values:
                values.add(path, place.values)
            if place.microseconds:
                microseconds.add(path, place.microseconds)
            if place.document_id is not None:
                ids.append(place.document_id)
        hashes = {"values": values, "microseconds": microseconds}
        document = {name: each.finish() for name, each in hashes.items() if not each.is_empty}
        if any(ids):
            bits = "".join("1" if each else "0" for each in ids)
            document["id_mask"] = f"{int(bits, 2):x}"
            document["ids"] = " ".join(map(_hash_ids, _group_ids(ids, document["id_mask"])))
        return document

    def matches(self, own: Mapping[str, str], stored: Mapping[str, str]) -> bool:
        """Return whether this call, whose details are stored as `own`, repeats another one."""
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
        places = (place for _, place in self._root.descendants())
        ids = [place.document_id for place in places if place.document_id is not None]
        groups = _group_ids(ids, mask)
        if len(groups) != len(hashes):
            return False
        has_more = sum(map(bool, ids)) > sum(map(bool, chain(*groups)))
        return all(
            _hash_ids(group) == expected if any(group) else not has_more
            for group, expected in zip(groups, hashes, strict=True)
        )


def _group_ids(all_ids: list[str], mask: str) -> list[list[str]]:
    """Return the `_id` of each mapping whose bit is set in a hexadecimal mask, in groups."""
    bits = f"{int(mask, 16):b}".zfill(len(all_ids))
    ids = [each for each, bit in zip(all_ids, bits, strict=False) if bit == "1"]
    size = math.ceil(len(ids) / _MAX_ID_HASHES) or 1
    return [ids[start : start + size] for start in range(0, len(ids), size)]


def _hash_ids(ids: list[str]) -> str:
    return hashlib.sha256(",".join(ids).encode()).hexdigest()[:16]
