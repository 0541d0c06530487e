"""The collections from which an operation removes documents."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from saferetry._base.closures import captured
from saferetry._client.driver.bulk import Bulk, Namespace

_ALL = ""  # in place of a collection's name, which cannot be empty


@dataclass(frozen=True, slots=True)
class Removal:
    """A delete, the drop of a collection or database, or the renaming of a collection.

    Attributes:
        namespaces: the collections that it removes documents from.
        extent: how many of their documents it may remove.
    """

    namespaces: set[Namespace]
    extent: Literal["one", "some", "all"]

    def affects(self, namespace: Namespace) -> bool:
        """Return whether it may remove documents of this collection."""
        return not self.namespaces.isdisjoint(scopes_of(namespace))


def scopes_of(namespace: Namespace) -> tuple[Namespace, Namespace]:
    """Return what stands for a collection in a removal's `namespaces`: itself, or its database."""
    return namespace, Namespace(namespace.database, _ALL)


def removal_by_bulk(bulk: Bulk) -> Removal | None:
    """Return what a bulk write removes, provided that it does nothing else."""
    return Removal(bulk.namespaces, "some") if bulk.only_deletes else None


def removal_by_delete(send: Callable[..., Any], namespaces: set[Namespace]) -> Removal:
    """Return what `delete_one` or `delete_many` removes, given the driver's closure."""
    if not captured(send, "multi"):
        return Removal(namespaces, "one")
    return Removal(namespaces, "some" if captured(send, "criteria") else "all")


def removal_by_drop(send: Callable[..., Any]) -> Removal | None:
    """Return what a database's `drop` or `dropDatabase` removes, given the driver's closure."""
    command = captured(send, "command")
    if isinstance(command, str):
        command = {command: captured(send, "value")}
    database = captured(send, "self")
    if not isinstance(command, Mapping) or database is None:
        return None
    return Removal({Namespace(database.name, str(command.get("drop", _ALL)))}, "all")


def removal_by_rename(send: Callable[..., Any]) -> Removal:
    """Return the collections that `rename` leaves without their documents, given its closure."""
    command = captured(send, "cmd")
    full_names = (command["renameCollection"], command["to"])
    return Removal({Namespace(*name.split(".", 1)) for name in full_names}, "all")
