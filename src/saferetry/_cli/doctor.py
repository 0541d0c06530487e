"""What a deployment gives, each finding with the line to change: `saferetry doctor URI`."""

from __future__ import annotations

import platform
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.metadata import version
from typing import Any

import pymongo
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.read_preferences import ReadPreference

from saferetry._cli.server_probe import probe
from saferetry._joining import is_standalone
from saferetry._kafka.offsets import COLLECTION as PROGRESS
from saferetry._validation import extra
from saferetry.client import MongoClient
from saferetry.records.entries import COLLECTION as ENTRIES

_PATIENCE = 10.0  # seconds for an answer
_RIGHTS = {
    ENTRIES: {"find", "insert", "createIndex", "listIndexes"},
    PROGRESS: {"find", "insert", "update"},
}


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that was looked at.

    Attributes:
        topic: what, in a word.
        found: how it is.
        change: the line to change, or nothing.
        is_wrong: whether saferetry cannot keep its promises until that is changed.
    """

    topic: str
    found: str
    change: str = ""
    is_wrong: bool = False


def examine(
    uri: str, *, kafka: Mapping[str, str] | None = None, with_facts: bool = False
) -> Iterator[Finding]:
    """Look at a deployment, and tell what was found while it goes on.

    Args:
        uri: of MongoDB, with the database of the app's records.
        kafka: librdkafka's settings, to look there too.
        with_facts: whether to try what saferetry leans on, in a collection of its own. All else changes nothing.
    """
    versions = f"saferetry {version('saferetry')}, PyMongo {pymongo.version}, Python {platform.python_version()}"
    yield Finding("versions", versions)
    try:
        with MongoClient[Any](uri) as client, pymongo.timeout(_PATIENCE):
            hello, info = client.admin.command("hello"), client.server_info()
            database = client.get_default_database("test", read_preference=ReadPreference.PRIMARY)
            yield _server(client, hello, info["version"])
            yield from _settings(
                client, 1 if info["versionArray"] < [5] or hello.get("arbiters") else "majority"
            )
            if client.get_default_database("-").name == "-":
                found = "none in the URI, so an App does not know where to remember its records"
                yield Finding("database", found, "in the URI: /shop after the hosts")
            yield _rights(database)
            yield _records(database)
            if with_facts:
                yield _facts(uri, database.name, f"{versions}, server {info['version']}")
    except (PyMongoError, ValueError) as exc:
        details = getattr(exc, "details", None) or {}
        found = details.get("codeName") or str(exc).partition(", Timeout:")[0]
        yield Finding(
            "server",
            found,
            "the URI: its address, replicaSet, user or authSource=admin",
            is_wrong=True,
        )
    if kafka:
        yield _kafka(kafka)


def _server(client: Any, hello: Mapping[str, Any], number: str) -> Finding:
    if hello.get("msg") == "isdbgrid":
        return Finding("server", f"mongos {number}")
    if "setName" not in hello:
        found = f"mongod {number}, standalone: a lost reply may double a write, and there are no transactions for records"
        return Finding(
            "server",
            found,
            "start mongod with --replSet rs0, then once in mongosh: rs.initiate()",
            is_wrong=True,
        )
    found = f"mongod {number}, replica set {hello['setName']}"
    if len(hello["hosts"]) > 1 and client.topology_description.topology_type_name == "Single":
        return Finding(
            "server",
            f"{found}, of which this client knows one member",
            "in the URI: no directConnection=true",
        )
    return Finding("server", found)


def _settings(client: Any, w_by_default: int | str) -> Iterator[Finding]:
    """Look at what the URI and the environment say."""
    options, settings = client.options, client._saferetry
    retried, silence = client._times[0], options.pool_options.socket_timeout
    if is_standalone(client):
        yield Finding("writes", "not retried: the server does not remember them")
    elif not options.retry_writes:
        yield Finding(
            "writes",
            "not retried: a lost reply may double them",
            "in the URI: no retryWrites=false",
            is_wrong=True,
        )
    elif settings.disabled:
        yield Finding(
            "writes",
            "retried by PyMongo alone",
            "in the environment: no SAFERETRY_DISABLED",
            is_wrong=True,
        )
    else:
        yield Finding("writes", f"retried as the same write for {retried:g} s")
    if options.timeout is not None:
        yield Finding("waiting", f"timeoutMS ends each call after {options.timeout:g} s")
    elif silence:
        longest = max(retried, 3 * silence, options.server_selection_timeout) + silence
        yield Finding("waiting", f"socket timeout {silence:g} s: a call may hang for {longest:g} s")
    else:
        found = "no socket timeout: where a server falls silent, a call may hang for ever"
        yield Finding(
            "waiting",
            found,
            "in the URI: socketTimeoutMS=10000, or more than your slowest query takes",
        )
    w = client.write_concern.document.get("w", w_by_default)
    harm = {0: ": nobody learns of errors", 1: ": a write may vanish when the primary changes"}.get(
        w, ""
    )
    yield Finding(
        "write concern", f"w={w}{harm}", "in the URI: w=majority" if harm else "", is_wrong=w == 0
    )


def _rights(database: Any) -> Finding:
    login = database.client.admin.command("connectionStatus", showPrivileges=True)["authInfo"]
    if not login["authenticatedUsers"]:
        return Finding("rights", "no login in the URI")
    user, lacking = login["authenticatedUsers"][0]["user"], set()
    for collection, needed in _RIGHTS.items():
        places = [
            {"db": name, "collection": part}
            for name in ("", database.name)
            for part in ("", collection)
        ]
        granted = [
            each["actions"]
            for each in login["authenticatedUserPrivileges"]
            if each["resource"] in places
        ]
        lacking |= needed.difference(*granted)
    if lacking:
        home = login["authenticatedUsers"][0]["db"]
        grant = f'db.getSiblingDB("{home}").grantRolesToUser("{user}", [{{role: "readWrite", db: "{database.name}"}}])'
        found = f"{user} lacks {', '.join(sorted(lacking))} on {database.name}"
        return Finding("rights", found, f"in mongosh: {grant}", is_wrong=True)
    return Finding("rights", f"{user} has what records need on {database.name}")


def _records(database: Any) -> Finding:
    indexes = [
        each
        for each in database[ENTRIES].index_information().values()
        if "expires" in dict(each["key"])
    ]
    try:
        size = database.command("collStats", ENTRIES)
    except OperationFailure:
        return Finding("records", "this user may not see how many there are")
    found = f"{size['count']:,} remembered in {database.name}.{ENTRIES}, {size['storageSize'] / 1e6:,.1f} MB"
    if all(each.get("expireAfterSeconds") == 0 for each in indexes) and (
        indexes or not size["count"]
    ):
        return Finding("records", f"{found}, for {database.client._saferetry.keep_days} days")
    change = f"in mongosh: db.{ENTRIES}.dropIndexes(); db.{ENTRIES}.createIndex({{expires: 1}}, {{expireAfterSeconds: 0}})"
    return Finding("records", f"{found}, for ever", change, is_wrong=True)


def _kafka(settings: Mapping[str, str]) -> Finding:
    with extra("kafka"):
        from confluent_kafka import KafkaException  # noqa: PLC0415 - of the extra
        from confluent_kafka.admin import AdminClient  # noqa: PLC0415

    try:
        cluster = AdminClient(dict(settings)).list_topics(timeout=_PATIENCE)
    except KafkaException as exc:
        return Finding(
            "kafka",
            exc.args[0].str(),
            "the address, or the login in the file of settings",
            is_wrong=True,
        )
    return Finding(
        "kafka",
        f"cluster {cluster.cluster_id}, brokers: {len(cluster.brokers)}, topics: {len(cluster.topics)}",
    )


def _facts(uri: str, database: str, versions: str) -> Finding:
    """Probe the server's behaviour, and return a line to paste into an issue."""
    try:
        facts = probe(uri, database)
    except PyMongoError as exc:
        cause = (getattr(exc, "details", None) or {}).get("codeName", type(exc).__name__)
        change = f"run it again with readWrite on {database} and a stable connection; drop any collection saferetry_facts_*"
        return Finding("facts", f"the probe could not finish: {cause}", change, is_wrong=True)
    wrong = ", ".join(str(fact) for fact in facts if not fact.holds)
    change = (
        f"paste this line into an issue of saferetry, which expects something else of: {wrong}"
        if wrong
        else ""
    )
    return Finding("facts", f"{versions}: {'; '.join(map(str, facts))}", change, bool(wrong))
