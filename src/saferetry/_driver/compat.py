"""The import-time check that PyMongo has the private names that saferetry uses."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator

import pymongo

from saferetry.errors import DriverMismatchError

# `{}` stands for the class prefix of the sync or the async API.
_BACKEND_NAMES = {
    "mongo_client:{}MongoClient": "_retry_internal _start_session _get_bound_session",
    "mongo_client:_ClientConnectionRetryable": "run _get_server",
    "mongo_client:_EmptyServerSession": "dirty mark_dirty",
    "client_session:{}ClientSession": (
        "_apply_to _materialize _process_response _start_retryable_write"
    ),
}
_SHARED_NAMES = {
    "helpers_shared": "_RETRYABLE_ERROR_CODES",
    "_csot": "get_timeout remaining DEADLINE",
    "common:BaseObject": "_write_concern_for _read_preference_for",
}


def check_driver() -> None:
    """Check that each private name exists.

    Raises:
        DriverMismatchError: a name is missing. The message gives it and the driver's version.
    """
    missing = []
    for path, names in _required_names():
        try:
            owner = pkgutil.resolve_name(f"pymongo.{path}")
        except (ImportError, AttributeError):
            owner = None
        missing += [f"{path}.{name}" for name in names.split() if not hasattr(owner, name)]
    if missing:
        raise DriverMismatchError(
            f"PyMongo {pymongo.version} lacks {', '.join(missing)}, which saferetry needs: "
            "install PyMongo 4.17 or newer, or a newer saferetry"
        )


def _required_names() -> Iterator[tuple[str, str]]:
    for path, names in _BACKEND_NAMES.items():
        yield f"synchronous.{path.format('')}", names
        yield f"asynchronous.{path.format('Async')}", names
    yield from _SHARED_NAMES.items()
