"""Decides whether two clients are connected to the same cluster."""

import socket
from contextvars import Context
from dataclasses import dataclass
from typing import Any

import pymongo
from bson import ObjectId
from pymongo.errors import OperationFailure
from pymongo.synchronous.mongo_client import MongoClient

from saferetry._base.deadline import capped
from saferetry._base.error_codes import Code
from saferetry._base.secrets import handles_secrets
from saferetry._client.driver.topology import may_be_sharded, servers_of
from saferetry._client.driver.types import Address, AnyClient, Document

_PROBE_TIMEOUT = 5.0  # seconds
_NOT_FOR_THE_PROBE = ("event_listeners", "auto_encryption_opts", "document_class", "type_registry")

# The result of the probe for each pair of address sets.
_probed: dict[tuple[frozenset[Address], ...], bool] = {}


@dataclass(frozen=True, slots=True)
class _ClusterMarks:
    """What distinguishes sharded clusters for a user without special privileges.

    Attributes:
        cluster_id: from `config.version`, which authentication may hide.
        signing_key: the id of the key that signs the cluster time; 0 without authentication.
    """

    cluster_id: ObjectId | None
    signing_key: int

    def matches(self, other: _ClusterMarks) -> bool:
        if self.cluster_id is not None and other.cluster_id is not None:
            return self.cluster_id == other.cluster_id
        return self.signing_key != 0 and self.signing_key == other.signing_key


def same_cluster(client: AnyClient, other: AnyClient) -> bool:
    """Return whether two clients reach the same cluster, even through different mongos.

    For different mongos, the first call blocks while it asks both of them.

    Raises:
        PyMongoError: one of them did not answer.
    """
    if _share_a_server(client, other):
        return True
    if not (may_be_sharded(client) and may_be_sharded(other)):
        return False
    pair = tuple(
        frozenset(each.topology_description.server_descriptions()) for each in (client, other)
    )
    if pair not in _probed:
        # An empty context keeps the probe out of the handler's transaction.
        marks = [Context().run(_probe, each, capped(_PROBE_TIMEOUT)) for each in (client, other)]
        _probed[pair] = marks[0].matches(marks[1])
    return _probed[pair]


def is_known_as_same_cluster(client: AnyClient, other: AnyClient) -> bool:
    """Return whether two clients are one, or are connected to the same server. It never blocks."""
    return client is other or bool(_process_ids(client) & _process_ids(other))


@handles_secrets
def _probe(client: AnyClient, timeout: float | None) -> _ClusterMarks:
    """Ask on a temporary sync client: the driver looks up sessions in code that cannot await."""
    options = {
        name: value for name, value in client._init_kwargs.items() if name not in _NOT_FOR_THE_PROBE
    }
    reply: Document
    with pymongo.timeout(timeout), MongoClient[Any](**options) as temporary:
        try:
            reply = temporary.config.command("find", "version", singleBatch=True)
        except OperationFailure as exc:
            if exc.code not in (Code.UNAUTHORIZED, Code.ATLAS_ERROR):
                raise
            reply = temporary.admin.command("ping")
    versions = reply.get("cursor", {}).get("firstBatch")
    return _ClusterMarks(
        cluster_id=versions[0].get("clusterId") if versions else None,
        signing_key=reply.get("$clusterTime", {}).get("signature", {}).get("keyId", 0),
    )


def _share_a_server(client: AnyClient, other: AnyClient) -> bool:
    """Compare by process id if both clients are connected, else by address."""
    processes = _process_ids(client)
    other_processes = _process_ids(other)
    if processes and other_processes:
        return bool(processes & other_processes)
    return bool(_addresses(client) & _addresses(other))


def _process_ids(client: AnyClient) -> set[ObjectId]:
    versions = (server.topology_version for server in servers_of(client))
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
