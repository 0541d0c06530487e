"""Idempotency records, one for each completed call, in the collection `saferetry_records`.

docs/contributing/stored-formats.md#idempotency-records describes their fields.
"""

import datetime as dt
import logging
import math
from collections.abc import Iterable, Sequence
from typing import Any

import bson
from pymongo.errors import BulkWriteError, DuplicateKeyError, OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry import events
from saferetry._base import own_collections
from saferetry._base.blame import UnusableValueError
from saferetry._base.error_codes import Code, classify, code_of, error_name
from saferetry._base.steps import Steps
from saferetry._client.driver.binding import transaction_of
from saferetry._client.driver.topology import STANDALONE_REMEDY, is_standalone
from saferetry._client.driver.types import (
    AnyClient,
    AnyCollection,
    AnySession,
    Document,
    FinalDocument,
    in_session,
)
from saferetry._client.retry.client_state import state_of
from saferetry._engine.attempt.model import AlreadyCompletedError
from saferetry._engine.attempt.observers import observers
from saferetry._engine.attempt.setup import Setup
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.durability import majority_wait_seconds
from saferetry._handlers.idempotency.balancer import require_safe_balancing
from saferetry._handlers.idempotency.sealing import sealed_fields
from saferetry._handlers.identity.batch import BatchIdentity
from saferetry._handlers.identity.call import DELIVERY_FIELD, CallIdentity, is_of_0_2
from saferetry._values import losses
from saferetry._values.codec import Encoded
from saferetry._values.serialization import MAX_DOCUMENT_BYTES, VERBATIM_CODEC, codec_of
from saferetry.errors import ConfigurationError

COLLECTION = own_collections.RECORDS.name
# Not `at`, on which release 0.1 has a TTL index in the same collection.
CREATED_FIELD = "created"

_OVERFLOW = 15  # the server's code for a document that is nested too deeply

_TYPED_FIELD = "result_v2"
_LOSSES_FIELD = "result_losses"
_RESULT_FIELDS = ("result", _TYPED_FIELD, _LOSSES_FIELD)

_log = logging.getLogger("saferetry")


class RecordStore:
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
        # A type decoder could change any hash, key or name in a record, so only results get them.
        self._has_decoders = bool(codec_of(client).type_registry.codecs)
        self._for_lookups = self._collection
        if self._has_decoders:
            self._for_lookups = self._collection.with_options(codec_options=VERBATIM_CODEC)
        self._keep_days = state_of(client).settings.keep_days
        self._setup = Setup(client)
        self._index_check = Setup(client)  # done once no rollback can remove the TTL index
        self._is_index_refused = False

    def prepare(self) -> Steps[None]:
        """Create the collection and its TTL index once; a transaction could not do that.

        Raises:
            ConfigurationError: the server is standalone, and so has no transactions, or its
                balancer can keep half of one.
        """
        for observer in tuple(observers):
            yield from observer.before_prepare(self.client)
        yield from self._setup.run(self._set_up_and_check)

    def add_follow_up(self, transaction: Transaction) -> None:
        """Have the TTL index checked after the transaction's commit, unless that has been done.

        An index that `prepare` has merely found may have been rolled back since. One that is still
        there after a majority commit is as durable as that commit. A nested call has not even
        prepared its store, because the index build would cost the transaction a replay.
        """
        if self._index_check.is_done or self._is_index_refused:
            return
        if self._confirm_index not in transaction.follow_ups:
            transaction.follow_ups += (self._confirm_index,)

    def _confirm_index(self) -> Steps[None]:
        """Create the TTL index if it is missing.

        The work is done by now, so an error is only logged. After a transient one, the next call
        tries again.
        """
        try:
            with events.suppressed():
                yield from self._index_check.run(self._set_up)
        except PyMongoError as exc:
            if not classify(exc, has_authenticated=True).may_pass:
                self._is_index_refused = True
            _log.warning(
                "the idempotency records in the database %s may have no TTL index, without which "
                "they never expire: %s",
                self.database,
                error_name(exc),
            )

    def _set_up_and_check(self) -> Steps[None]:
        yield from self._set_up()  # first, so that the client knows its servers
        yield from require_safe_balancing(self.client, self.database)

    def _set_up(self) -> Steps[None]:
        indexes = yield self._collection.index_information
        if not any("expires" in dict(index["key"]) for index in indexes.values()):
            wtimeout = int(1000 * majority_wait_seconds(self.client))
            concern = WriteConcern("majority", wtimeout=wtimeout)
            collection = self._collection.with_options(write_concern=concern)
            yield lambda: collection.create_index("expires", expireAfterSeconds=0)
            self._index_check.is_done = True
        if is_standalone(self.client):
            raise ConfigurationError(
                "idempotent handlers need transactions, which a standalone server does not have. "
                + STANDALONE_REMEDY
            )

    def find(
        self,
        identity: CallIdentity,
        session: AnySession | None = None,
        *,
        read_concern: str | None = None,
    ) -> Steps[Document | None]:
        """Return the record of a call, as the majority or the session's transaction sees it.

        Its `result` has regained what BSON loses. For a batch, return the records of its completed
        messages by position, if there are any.

        Args:
            identity: the call.
            session: read in this session's transaction.
            read_concern: a level in place of "majority".

        Raises:
            KeyReusedError: the record is of different work.
        """
        collection = self._for_lookups
        if read_concern is not None:
            collection = collection.with_options(read_concern=ReadConcern(read_concern))
        if isinstance(identity, BatchIdentity):
            return (yield from self._find_messages(identity, collection, session))
        if identity.delivery:
            record = yield from _find_delivery_or_key(identity, collection, session)
        else:
            record = yield lambda: collection.find_one({"_id": identity.record_id}, session=session)
        if record is None:
            yield from identity.stretch(self.client)  # now, while the call holds no locks
            return None
        yield from identity.check_same_work(record, self.client)
        if self._has_decoders:
            record = {**record, **self._decoded_result_fields(record)}
        result = losses.restore(record.get("result"), record.get(_LOSSES_FIELD), self.client)
        return {**record, "result": result}

    def _decoded_result_fields(self, record: Document) -> Document:
        """Return the fields that hold the result as the client would have read them."""
        fields = {name: record[name] for name in _RESULT_FIELDS if name in record}
        encoded = bson.encode(fields, codec_options=VERBATIM_CODEC)
        decoded: Document = bson.decode(encoded, codec_of(self.client))
        return decoded

    def _find_messages(
        self, identity: BatchIdentity, collection: AnyCollection, session: AnySession | None
    ) -> Steps[Document | None]:
        records = yield from _find_by_key(identity.record_ids, collection, None, session)
        if not records:
            yield from identity.stretch(self.client)
            return None
        yield from identity.check_records(records, self.client)
        return records

    def find_many(
        self, ids: Sequence[Document], fields: Sequence[str], read_concern: str
    ) -> Steps[dict[str, Document]]:
        """Return some fields of one handler's records, by key, without the client's decoders."""
        collection = self._collection.with_options(
            codec_options=VERBATIM_CODEC, read_concern=ReadConcern(read_concern)
        )
        return (yield from _find_by_key(ids, collection, fields, None))

    def save(self, identity: CallIdentity, result: Any, session: AnySession) -> Steps[None]:
        """Insert the record of a call, or those of a batch, in the session's transaction.

        Raises:
            AlreadyCompletedError: the record exists.
            UnusableValueError: the record is too large or too deeply nested.
        """
        for observer in tuple(observers):
            observer.before_save(identity.label, session)
        yield from identity.finish(self.client)
        if isinstance(identity, BatchIdentity):
            yield from self.insert_many(identity.new_records(), identity.keep_days, session)
            return
        dates = self._dates_of_new_records(identity.keep_days, session)
        fields = result_fields(result)
        record = {"_id": identity.record_id, **identity.record_fields, **fields, **dates}
        self._require_storable_size({**record, "result": None}, identity, omitted=result.size)
        if sealed := (yield from sealed_fields(fields, result, identity.key, session)):
            record.update(sealed)
            self._require_storable_size(record, identity)  # a ciphertext is a little longer
        if _keeps_result_until_commit(session):
            record = FinalDocument(record)
        try:
            yield lambda: self._collection.insert_one(record, **in_session(session))
        except DuplicateKeyError:
            raise AlreadyCompletedError from None
        except OperationFailure as exc:
            if exc.code != _OVERFLOW:
                raise
            raise UnusableValueError(
                f"{identity.handler}: the result is nested deeper than MongoDB's limit of 100 "
                "levels: return a flatter value. Nothing was committed"
            ) from None

    def _require_storable_size(
        self, record: Document, identity: CallIdentity, omitted: int = 0
    ) -> None:
        """Check a record, which may have been given without a part of `omitted` bytes."""
        size = len(bson.encode(record, codec_options=codec_of(self.client))) + omitted
        if size > MAX_DOCUMENT_BYTES:
            raise UnusableValueError(
                f"{identity.handler}: the result is too large to store. Its idempotency record has "
                f"{size:,} bytes, and the limit is 16 MiB: return an ID. Nothing was committed"
            )

    def insert_many(
        self, records: Iterable[Document], keep_days: float | None, session: AnySession
    ) -> Steps[None]:
        """Insert the records of a batch's messages, with their dates, in the session's transaction.

        Raises:
            AlreadyCompletedError: one of them exists.
        """
        dates = self._dates_of_new_records(keep_days, session)
        # BSON takes a date without a zone for UTC, and encodes it much faster.
        dates = {name: date.replace(tzinfo=None) for name, date in dates.items()}
        documents = [FinalDocument(record, **dates) for record in records]
        if not documents:
            return
        try:
            # To keep an order, mongos would send another command at each change of the shard.
            yield lambda: self._collection.insert_many(
                documents, ordered=False, **in_session(session)
            )
        except BulkWriteError as exc:
            if code_of(exc) != Code.DUPLICATE_KEY:
                raise
            raise AlreadyCompletedError from None

    def _dates_of_new_records(
        self, keep_days: float | None, session: AnySession
    ) -> dict[str, dt.datetime]:
        if session.operation_time is None:
            now = dt.datetime.now(dt.UTC)
        else:  # the server's clock, which also drives the TTL index
            now = dt.datetime.fromtimestamp(session.operation_time.time, dt.UTC)
        days = keep_days or self._keep_days
        if days == math.inf:  # the TTL index ignores a document without its field
            return {CREATED_FIELD: now}
        return {CREATED_FIELD: now, "expires": now + dt.timedelta(days=days)}


def _keeps_result_until_commit(session: AnySession) -> bool:
    """Return whether no caller can change a result before a replay sends its record again.

    The caller of a nested call gets the result while the transaction is still open.
    """
    transaction = transaction_of(session)
    return isinstance(transaction, Transaction) and not transaction.nested_calls


def _find_by_key(
    ids: Sequence[Document],
    collection: AnyCollection,
    fields: Sequence[str] | None,
    session: AnySession | None,
) -> Steps[dict[str, Document]]:
    if not ids:
        return {}
    # Room for one more than can match, so that the first reply closes the cursor.
    cursor = collection.find(
        {"_id": {"$in": ids}}, fields, batch_size=len(ids) + 1, **in_session(session)
    )
    return {record["_id"]["key"]: record for record in (yield cursor.to_list)}


def _find_delivery_or_key(
    identity: CallIdentity, collection: AnyCollection, session: AnySession | None
) -> Steps[Document | None]:
    """Return the record of a declined delivery, even if a later one has used the key since."""
    ids = [identity.as_declined().record_id, identity.record_id]
    cursor = collection.find({"_id": {"$in": ids}}, **in_session(session))
    records: list[Document] = yield cursor.to_list
    return max(records, key=lambda record: DELIVERY_FIELD in record["_id"], default=None)


def result_fields(result: Encoded) -> dict[str, object]:
    """Return the fields of the record that hold a result."""
    fields = {"result": result.plain}
    if result.typed is not None:
        fields[_TYPED_FIELD] = result.typed
    if result.losses is not None:
        fields[_LOSSES_FIELD] = result.losses
    return fields


def load_result(identity: CallIdentity, record: Document) -> Any:
    """Return the result in a record.

    Raises:
        StoredValueError: it does not fit the handler's return annotation.
    """
    codec = identity.result_codec
    plain = record.get("result")
    if codec is None:
        return plain
    if not is_of_0_2(record) or _TYPED_FIELD in record:
        return codec.decode(plain, record.get(_TYPED_FIELD))
    return codec.decode_unchecked(plain)
