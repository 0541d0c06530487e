"""The entries that say which records are done, with their results: `saferetry_records`.

{_id: {app, handler, key}, function: <its place in the code>, databases: [<of a method's object>], arguments: <SHA-256>,
 result: ..., expires: <date>}
"""

from __future__ import annotations

import datetime as dt
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from typing import Any

import bson
from bson import ObjectId
from bson.binary import UuidRepresentation
from bson.codec_options import CodecOptions
from bson.errors import BSONError
from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference

from saferetry._joining import is_standalone, place_of
from saferetry._steps import Steps
from saferetry.errors import ConfigurationError, KeyReusedError
from saferetry.settings import Settings

COLLECTION = "saferetry_records"
AS_THEY_ARE = frozenset(
    {str, int, float, bool, bytes, type(None)}
)  # most values, for which all else would take long
STARTED = "*."  # before the name of a file that was started: nobody knows its package
_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(
    uuid_representation=UuidRepresentation.STANDARD, tz_aware=False
)


class AlreadyDoneError(Exception):
    """Another execution has entered the record in the meantime."""


@dataclass(frozen=True, slots=True)
class Record:
    """Who a record is.

    Attributes:
        app, handler, key: its name.
        arguments: the fingerprint of what it was called with.
        function: "module.name" of the handler, or nothing: whoever gives it a name may move it.
        databases: those that a method's object has; it may make some later.
    """

    app: str
    handler: str
    key: str
    arguments: bytes
    function: str = ""
    databases: tuple[str, ...] = ()

    @property
    def id(self) -> dict[str, str]:
        """The `_id` of its entry."""
        return {"app": self.app, "handler": self.handler, "key": self.key}

    @property
    def work(self) -> dict[str, Any]:
        """What its entry says of the work."""
        databases = {"databases": [*self.databases]} if self.databases else {}
        return {"function": self.function, "arguments": self.arguments, **databases}

    @property
    def digest(self) -> str:
        """A short name that tells nothing."""
        return hashlib.sha256(f"{self.app}\0{self.handler}\0{self.key}".encode()).hexdigest()[:16]


class Entries:
    """The entries in one database.

    Attributes:
        database: its name.
    """

    def __init__(self, client: Any, database: str, settings: Settings) -> None:
        self._collection = client[database].get_collection(
            COLLECTION,
            codec_options=codec_of(client),
            read_concern=ReadConcern("majority"),
            read_preference=ReadPreference.PRIMARY,
        )
        self.database = database
        self._keep = dt.timedelta(days=settings.keep_days)
        self._is_ready = False

    def prepare(self) -> Steps[None]:
        """Make the collection and its index, once for a process: neither can be made in a transaction.

        Raises:
            ConfigurationError: the server is standalone and has no transactions.
        """
        if self._is_ready:
            return
        indexes = yield self._collection.index_information
        if not any("expires" in dict(index["key"]) for index in indexes.values()):
            yield lambda: self._collection.create_index("expires", expireAfterSeconds=0)
        if is_standalone(self._collection.database.client):
            raise ConfigurationError(
                "records need transactions, which a standalone server does not have. Make it a replica set of one: start "
                "mongod with --replSet rs0, then call rs.initiate() once in mongosh"
            )
        self._is_ready = True

    def find(
        self, record: Record, session: Any = None, *, local: bool = False
    ) -> Steps[Mapping[str, Any] | None]:
        """Return a record's entry.

        Args:
            record: whose.
            session: look as its transaction sees it.
            local: look at what the primary has; it may vanish in a failover.

        Raises:
            KeyReusedError: the entry is of other work.
        """
        collection = (
            self._collection.with_options(read_concern=ReadConcern("local"))
            if local
            else self._collection
        )
        entry = yield lambda: collection.find_one({"_id": record.id}, session=session)
        if entry is None:
            return None
        work = as_stored(
            record.work, record.handler, self._collection.database.client
        )  # its decoders have read the entry, too
        known, asked = entry.get("function"), work["function"]
        if known and asked and not _is_same(known, asked):
            raise KeyReusedError(
                f"{record.handler}: {known} has done this key, and {asked} would get its result. If these are two, give "
                "each a name of its own with name=..., or put what tells them apart into the key. If it was only moved, say so "
                f"with name={record.handler!r}"
            )
        if (
            entry.get("arguments", work["arguments"]) != work["arguments"]
        ):  # none: it was made by hand
            raise KeyReusedError(
                f"{record.handler}: this key was used before, with other arguments, or the function's parameters, defaults or "
                "key have changed since. A key names one piece of work: put into it what tells the two apart, or name the "
                "parameters that must be equal with same=(...)"
            )
        before, now = set(entry.get("databases", ())), set(record.databases)
        if not (before <= now or now <= before):
            raise KeyReusedError(
                f"{record.handler}: an object with another database has used this key. Put the tenant into it"
            )
        return {"result": None, **entry}

    def enter(self, record: Record, result: Any, session: Any) -> Steps[None]:
        """Write a record's entry as part of the session's transaction.

        Raises:
            AlreadyDoneError: there is one.
        """
        now = (
            dt.datetime.fromtimestamp(session.operation_time.time, dt.UTC)
            if session.operation_time
            else None
        )
        expires = (now or dt.datetime.now(dt.UTC)) + self._keep
        entry = {"_id": record.id, **record.work, "result": result, "expires": expires}
        try:
            yield lambda: self._collection.insert_one(entry, session=session)
        except DuplicateKeyError:
            raise AlreadyDoneError from None


def _is_same(place: str, other: str) -> bool:
    """Tell whether two places in the code are one."""
    pairs = ((place, other), (other, place))
    return place == other or any(
        one.startswith(STARTED) and f"*.{two}".endswith(one[1:]) for one, two in pairs
    )


def codec_of(client: Any) -> CodecOptions[Any]:
    """Return how a client stores and returns values; UUIDs in any case."""
    options = client.codec_options
    return (
        options
        if options.uuid_representation
        else options.with_options(uuid_representation=UuidRepresentation.STANDARD)
    )  # type: ignore[no-any-return]


def fingerprint(arguments: Mapping[str, Any]) -> bytes:
    """Return the SHA-256 of arguments as BSON; the order of keys makes no difference.

    Raises:
        ConfigurationError: BSON does not know one of them; the message names it.
    """
    digest = hashlib.sha256()
    for name in sorted(arguments):
        try:
            digest.update(bson.encode({name: _plain(arguments[name])}, codec_options=_CODEC))
        except (BSONError, OverflowError, ValueError, RecursionError) as exc:
            kind = _kind(arguments[name], exc)
            raise ConfigurationError(
                f"the argument {name!r} is a {kind}, which cannot be compared with that of a repeated call. Decorate the "
                "function that writes and pass it plain values, or name the parameters that must be equal with same=(...)"
            ) from None  # its text holds the value
    return digest.digest()


def as_stored(result: Any, handler: str, client: Any) -> Any:
    """Return a handler's result as every caller gets it: as MongoDB gives it back. What PyMongo returns from a write is None.

    Raises:
        ConfigurationError: it cannot be stored; the message names its type.
    """
    if type(result).__module__ == "pymongo.results":
        return None
    codec = codec_of(client)
    try:
        return bson.decode(
            bson.encode({"result": result}, codec_options=codec), codec_options=codec
        )["result"]
    except (BSONError, OverflowError, ValueError, RecursionError) as exc:
        raise ConfigurationError(
            f"{handler} returned a {_kind(result, exc)}, which MongoDB cannot store for repeated calls: return plain values. "
            "Nothing was committed"
        ) from None  # its text holds the value


def _kind(value: Any, exc: Exception) -> str:
    """Name a value's type, and that of the part of it that BSON does not know."""
    kind, part = type(value).__name__, re.search(r"of type: <class '([\w.]+)'>", str(exc))
    return kind if part is None or part[1].endswith(kind) else f"{kind} with a {part[1]} in it"


def _plain(value: Any) -> Any:
    """Return a value with its keys in order, equal numbers as one, and money and days in a form that BSON knows."""
    if type(value) in AS_THEY_ARE and (type(value) is not float or value % 1):
        return value
    if type(value) is dict or isinstance(value, Mapping):
        is_added = isinstance(value.get("_id"), ObjectId)  # PyMongo puts one into what is inserted
        return {
            str(key): _plain(value[key])
            for key in sorted(value, key=str)
            if key != "_id" or not is_added
        }
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, Enum):
        return _plain(value.value)
    if isinstance(value, Decimal) or (
        isinstance(value, dt.date) and not isinstance(value, dt.datetime)
    ):
        return f"{type(value).__name__} {value}"
    if (
        isinstance(value, int | float)
        and not isinstance(value, bool)
        and value % 1 == 0
        and abs(value) < 2**63
    ):
        return int(value)
    place = place_of(value)
    return value if place is None else place
