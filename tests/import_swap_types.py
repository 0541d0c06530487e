"""Checked by mypy against the wheel. In strict mode, an ignore that is not needed is an error."""

from typing import Any, assert_type

from pymongo.errors import DuplicateKeyError
from pymongo.operations import UpdateOne

import saferetry as pymongo


def names_keep_their_types(users: pymongo.collection.Collection[dict[str, Any]]) -> None:
    assert_type(pymongo.ASCENDING, int)
    assert_type(pymongo.__version__, str)
    try:
        users.bulk_write([assert_type(pymongo.UpdateOne({}, {}), UpdateOne)])
    except pymongo.errors.DuplicateKeyError as exc:
        assert_type(exc, DuplicateKeyError)


def typos_are_detected() -> None:
    print(pymongo.ASCENDNG)  # type: ignore[attr-defined]
    print(pymongo.errors.DuplicateKeyErorr)  # type: ignore[attr-defined]
