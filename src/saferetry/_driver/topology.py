"""What a client, database or collection object points at."""

from __future__ import annotations

import socket
from typing import Any

from bson import ObjectId
from pymongo.server_description import ServerDescription

from saferetry._driver.types import AnyClient


def same_cluster(client: AnyClient, other: AnyClient) -> bool:
    """Return whether two clients share a server: by process id if connected, else by address."""
    processes = _process_ids(client)
    other_processes = _process_ids(other)
    if processes and other_processes:
        return bool(processes & other_processes)
    return bool(_addresses(client) & _addresses(other))


def is_standalone(client: AnyClient) -> bool:
    """Return whether a client is connected to a standalone server."""
    return any(server.server_type_name == "Standalone" for server in _servers(client))


def namespace_of(value: Any) -> str | None:
    """Return the name of a database or collection object, "" for a client, otherwise None.

    The objects may be PyMongo's or mongomock's.
    """
    value_class = value.__class__
    if value_class.__module__.startswith(("pymongo.", "mongomock.", "saferetry.")):
        match value_class.__name__.removeprefix("Async"):
            case "Collection":
                return str(value.full_name)
            case "Database":
                return str(value.name)
            case "MongoClient":
                return ""
    return None


def _servers(client: AnyClient) -> list[ServerDescription]:
    return list(client.topology_description.server_descriptions().values())


def _process_ids(client: AnyClient) -> set[ObjectId]:
    versions = (server.topology_version for server in _servers(client))
    return {version["processId"] for version in versions if version}


def _addresses(client: AnyClient) -> set[tuple[str | int, int | None]]:
    addresses: set[tuple[str | int, int | None]] = set()
    for host, port in client.topology_description.server_descriptions():
        try:
            resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError:
            addresses.add((host, port))
        else:
            addresses.update((address[0], port) for *_, address in resolved)
    return addresses
