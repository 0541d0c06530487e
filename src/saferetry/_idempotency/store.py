"""Idempotency records, one for each completed call, in the collection `saferetry_records`.

_id:       {app, handler, key}
function:  the handler's qualified name
arguments: the fingerprint of the arguments
arguments_v2: what that fingerprint leaves out; release 0.2 ignores it
attempt:   which attempt committed, if the arguments are mutable
databases: for a method, those that its object refers to
result:    the return value
expires:   when the TTL index removes the record
"""

from __future__ import annotations

import datetime as dt
from typing import Any

from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference

from saferetry._driver.topology import is_standalone
from saferetry._driver.types import AnyClient, AnySession, Document, in_session
from saferetry._idempotency.model import AlreadyCompletedError, CompletionStore
from saferetry._identity.call import CallIdentity
from saferetry._retry.client_state import state_of
from saferetry._serialization import codec_of
from saferetry._steps import Steps
from saferetry.errors import ConfigurationError

COLLECTION = "saferetry_records"


class RecordStore(CompletionStore):
    """The idempotency records in one database. Thread-safe.

    Attributes:
        client: the app's client.
        database: the name of the database.
    """

    def __init__(self, client: AnyClient, database: str) -> None:
        self.client = client
        self.database = database
        self._collection = client[database].get_collection(
            COLLECTION,
            codec_options=codec_of(client),
            read_concern=ReadConcern("majority"),
            read_preference=ReadPreference.PRIMARY,
        )
        self._retention = dt.timedelta(days=state_of(client).settings.keep_days)
        self._is_prepared = False

    def prepare(self) -> Steps[None]:
        """Create the collection and its TTL index once; a transaction could not do that.

        Raises:
            ConfigurationError: the server is standalone, and so has no transactions.
        """
        if self._is_prepared:
            return
        indexes = yield self._collection.index_information
        if not any("expires" in dict(index["key"]) for index in indexes.values()):
            yield lambda: self._collection.create_index("expires", expireAfterSeconds=0)
        if is_standalone(self.client):
            raise ConfigurationError(
                "idempotent handlers need transactions, which a standalone server does not have. "
                "Make it a single-member replica set: start mongod with --replSet rs0, then call "
                "rs.initiate() once in mongosh"
            )
        self._is_prepared = True

    def find(
        self, identity: CallIdentity, session: AnySession | None = None, *, local: bool = False
    ) -> Steps[Document | None]:
        """Return the record of a call, or None.

        Args:
            identity: the call.
            session: read in this session's transaction.
            local: include what the primary has not replicated yet, and a failover may roll back.

        Raises:
            KeyReusedError: the record is of different work.
        """
        collection = self._collection
        if local:
            collection = collection.with_options(read_concern=ReadConcern("local"))
        query = {"_id": identity.record_id}
        record = yield lambda: collection.find_one(query, session=session)
        if record is None:
            return None
        identity.check_same_work(record, self.client)
        return {"result": None, **record}

    def save(self, identity: CallIdentity, result: Any, session: AnySession) -> Steps[None]:
        """Insert the record of a call in the session's transaction.

        Raises:
            AlreadyCompletedError: the record exists.
        """
        if session.operation_time is None:
            now = dt.datetime.now(dt.UTC)
        else:  # the server's clock, which also drives the TTL index
            now = dt.datetime.fromtimestamp(session.operation_time.time, dt.UTC)
        record = {
            "_id": identity.record_id,
            **identity.record_fields,
            "result": result,
            "expires": now + self._retention,
        }
        try:
            yield lambda: self._collection.insert_one(record, **in_session(session))
        except DuplicateKeyError:
            raise AlreadyCompletedError from None
