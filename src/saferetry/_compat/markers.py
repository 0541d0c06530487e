"""The idempotency records of release 0.1, which it called markers. They are read and written.

_id:     {group, stream, partition, position, epoch, name}
at:      when the work was done; a TTL index removes the marker `marker_ttl_s` later
digest:  a hash of the content, if the key has one
result:  the return value, with `store_result`
attempt: which attempt committed; 0.1 ignores it
"""

from __future__ import annotations

import datetime as dt
import hashlib
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import bson
import pymongo
from pymongo.errors import DuplicateKeyError, OperationFailure

from saferetry._base.error_codes import Code
from saferetry._base.steps import Steps
from saferetry._compat.errors import UsageError, require
from saferetry._compat.interception import marker_namespaces
from saferetry._compat.keys import RecordKey
from saferetry._compat.records import ClientChoice
from saferetry._compat.settings import log_once, settings_of
from saferetry._driver.topology import STANDALONE_REMEDY, is_standalone
from saferetry._driver.types import AnyClient, AnySession, Document, in_session
from saferetry._idempotency.model import AlreadyCompletedError
from saferetry._idempotency.store import RecordStore
from saferetry._identity.call import CallIdentity
from saferetry._values.serialization import UNENCODABLE
from saferetry.errors import KeyReusedError

_CACHED_STORE = "_saferetry_markers"


@dataclass(frozen=True, slots=True)
class Returned:
    """A handler's result. The core would not record a bare None, but 0.1 recorded every call."""

    value: Any


class MarkerOfGuessedClient(BaseException):
    """Ends a lookup whose marker counts only if the handler turns out to use that client."""


class MarkerIdentity(CallIdentity):
    """Names a call as 0.1 did.

    Attributes:
        choice: the call's client. Until the handler has used it, it is only a guess, and its
            markers are neither trusted nor written: they may be those of another tenant.
    """

    def __init__(
        self,
        key: RecordKey,
        name: str,
        content: bytes,
        choice: ClientChoice,
        *,
        stores_result: bool,
    ) -> None:
        super().__init__(app=key.group or "handler", handler=name, key=key.hashed())
        self.choice = choice
        self.stores_result = stores_result
        self._parts = key.parts
        self._content = hashlib.blake2b(content, digest_size=32).digest() if content else None

    @property
    def record_id(self) -> dict[str, Any]:
        return {**self._parts, "name": self.handler}

    @property
    def record_fields(self) -> dict[str, object]:
        digest = {} if self._content is None else {"digest": self._content}
        return {"at": dt.datetime.now(dt.UTC), **digest, "attempt": self.attempt_id}

    def check_same_work(self, record: Document, client: AnyClient) -> None:  # noqa: ARG002
        if not self.choice.is_final:
            raise MarkerOfGuessedClient
        if self._content is not None and record.get("digest") not in (None, self._content):
            raise KeyReusedError(
                f"{self.handler}: this key was used before for other content. Only if its topic "
                "was recreated, give the stream another epoch, which forgets its work"
            )


class MarkerStore(RecordStore):
    """The markers in the collection that a client's settings name. Thread-safe."""

    def __init__(self, client: AnyClient) -> None:
        self._settings = settings_of(client)
        try:
            database = self._settings.marker_database or client.get_default_database().name
        except pymongo.errors.ConfigurationError:
            raise UsageError(
                'guarantee "transaction" needs a database for its markers: set marker_database '
                "(SAFERETRY_MARKER_DATABASE), or name a default database in the URI"
            ) from None
        super().__init__(client, database)
        self._collection = client[database].get_collection(
            self._settings.marker_collection,
            codec_options=bson.DEFAULT_CODEC_OPTIONS,
            read_concern=self._collection.read_concern,
            read_preference=self._collection.read_preference,
        )
        marker_namespaces.add(self._collection.full_name)

    @classmethod
    def of(cls, client: AnyClient) -> MarkerStore:
        """Return the store of a client."""
        store: MarkerStore | None = vars(client).get(_CACHED_STORE)
        if store is None or store.client is not client:
            store = vars(client)[_CACHED_STORE] = cls(client)
        return store

    def prepare(self) -> Steps[None]:
        yield from self._setup.run(self._set_up)

    def _set_up(self) -> Steps[None]:
        try:
            yield from self._create_index()
        except OperationFailure as exc:
            if exc.code != Code.UNAUTHORIZED:
                raise
            log_once(f"check that {self._collection.full_name} has a TTL index on `at`")
        require(
            not is_standalone(self.client),
            f'guarantee "transaction" needs a replica set, not a standalone. {STANDALONE_REMEDY}',
        )

    def _create_index(self) -> Steps[None]:
        markers = self._collection
        wanted = self._settings.marker_ttl_s
        indexes = yield markers.index_information
        existing = [index for index in indexes.values() if list(dict(index["key"])) == ["at"]]
        if not existing:
            yield partial(
                markers.create_index, "at", expireAfterSeconds=wanted, name="saferetry_ttl"
            )
        elif existing[0].get("expireAfterSeconds") != wanted:
            log_once(f"the index of {markers.full_name} overrides marker_ttl_s {wanted}")

    def save(self, identity: CallIdentity, result: Returned, session: AnySession) -> Steps[None]:
        identity = cast("MarkerIdentity", identity)
        if not identity.choice.is_final:
            return
        marker = {"_id": identity.record_id, **identity.record_fields}
        if identity.stores_result:
            marker["result"] = result.value
            try:
                bson.encode(marker)
            except UNENCODABLE:
                raise UsageError(
                    f"{identity.handler}: store_result cannot store a "
                    f"{type(result.value).__name__}: return a BSON value. Nothing was committed"
                ) from None
        try:
            yield lambda: self._collection.insert_one(marker, **in_session(session))
        except DuplicateKeyError:
            raise AlreadyCompletedError from None
