"""The size and seed of a run, and the form in which its results are compared."""

import os
import re
from typing import Any

from pymongo.errors import BulkWriteError, ClientBulkWriteException, InvalidOperation, PyMongoError

EXAMPLES = int(os.environ.get("EQUIVALENCE_EXAMPLES", "6"))
SEED = os.environ.get("EQUIVALENCE_SEED", "0")


def comparable(value: Any) -> Any:
    """Return all that a result or an error says about the data."""
    if isinstance(value, BulkWriteError | ClientBulkWriteException):
        return type(value), comparable(value.details)
    if isinstance(value, PyMongoError):
        return type(value), getattr(value, "code", None)
    if type(value).__module__ == "pymongo.results":
        names = [name for name in dir(value) if not name.startswith(("_", "raw_result"))]
        return {name: comparable(attribute(value, name)) for name in names}
    if isinstance(value, dict):
        if "idx" in value:  # `op` begins with the position of its namespace in one command
            value = {**value, "op": list(value["op"].items())[1:]}
        return {name: comparable(value[name]) for name in value if name != "errmsg"}
    if isinstance(value, list):
        return list(map(comparable, value))
    return "cursor" if hasattr(value, "cursor_id") else text(value)


def attribute(result: object, name: str) -> Any:
    try:
        return getattr(result, name)
    except InvalidOperation as exc:  # verbose results were not requested
        return exc


def text(value: object) -> str:
    """Return a form that shows types and field order, but not generated ids."""
    return re.sub(r"ObjectId\('\w+'\)", "ObjectId", repr(value))
