"""The collections that saferetry keeps in an app's database, and the privileges that each needs.

The stores take their names from here and `saferetry doctor` the privileges, so that a collection
cannot be added without them.
"""

from typing import NamedTuple


class OwnCollection(NamedTuple):
    """A collection, and the privilege actions that the worker and the commands use on it."""

    name: str
    actions: tuple[str, ...]


RECORDS = OwnCollection(
    "saferetry_records", ("find", "insert", "remove", "createIndex", "listIndexes")
)
PROGRESS = OwnCollection("saferetry_progress", ("find", "insert", "update"))
REDRIVEN = OwnCollection(
    "saferetry_redriven", ("find", "insert", "update", "createIndex", "listIndexes")
)
OUTBOX = OwnCollection(
    "saferetry_outbox", ("find", "insert", "update", "remove", "createIndex", "listIndexes")
)
RELAY = OwnCollection("saferetry_relay", ("find", "insert", "update"))

ALL = (RECORDS, PROGRESS, REDRIVEN, OUTBOX, RELAY)
