"""The idempotency record of one call: whether it gets one, under which key, and with what."""

from dataclasses import dataclass
from typing import Any, override

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient, AnySession, Document
from saferetry._engine.attempt.model import AlreadyCompletedError, Completion
from saferetry._engine.attempt.recording import has_only_read
from saferetry._engine.transaction.base import Transaction
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._handlers.identity.call import CallIdentity
from saferetry.errors import KeyReusedError


@dataclass(slots=True)
class CallRecord(Completion):
    """The `Completion` of a decorated call."""

    store: RecordStore
    identity: CallIdentity

    @override
    def prepare(self) -> Steps[None]:
        return self.store.prepare()

    @override
    def find(self, session: AnySession | None = None) -> Steps[Document | None]:
        return self.store.find(self.identity, session)

    @override
    def find_linearizable(self) -> Steps[Document | None]:
        return self.store.find(self.identity, read_concern="linearizable")

    @override
    def seems_complete(self) -> Steps[bool]:
        """Return whether the primary has a record: a commit unlocks before it is durable."""
        return (yield from self.store.find(self.identity, read_concern="local")) is not None

    @override
    def encode(self, returned: Any, /) -> tuple[Any, Any]:
        return prepare_result(self.identity, returned, self.store.client)

    @override
    def save(self, result: Any, session: AnySession, /) -> Steps[None]:
        return self.store.save(self.identity, result, session)

    @override
    def save_without_work(self, result: Any, transaction: Transaction, /) -> Steps[None]:
        recorded = record_without_work(self.identity, transaction, self.identity.label.digest)
        if recorded is not self.identity:
            try:
                yield from Completion.save_without_work(self, result, transaction)
            except KeyReusedError:  # the lookup after this attempt raises it, if it is durable
                raise AlreadyCompletedError from None
        if recorded is not None:
            yield from self.store.save(recorded, result, transaction.session)

    @override
    def add_follow_up(self, transaction: Transaction, /) -> None:
        self.store.add_follow_up(transaction)


def record_without_work(
    identity: CallIdentity, transaction: Transaction, scope: object
) -> CallIdentity | None:
    """Return the identity under which to record a call that has done no work, if it needs one.

    Such a call leaves its key unused. But a message that has touched any data is settled: when it
    is redelivered, it would meet what later messages have written, and might decide otherwise. If
    it has tried to write, so is a producer's duplicate of it, which has the same key.
    """
    if not (identity.is_message and transaction.has_touched_data):
        return None
    if identity.delivery and has_only_read(transaction, scope):
        return identity.as_declined()
    return identity


def prepare_result(identity: CallIdentity, returned: Any, client: AnyClient) -> tuple[Any, Any]:
    """Return what the caller gets, which is what repeated calls will get, and what is saved.

    Raises:
        ConfigurationError: the result cannot be stored.
    """
    if identity.result_codec is None:  # a polled batch
        return returned, returned
    encoded = identity.result_codec.encode(returned, client)
    return encoded.value, encoded
