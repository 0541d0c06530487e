"""Prepares a batch of a topic with `key=`: derives its messages' keys, and marks the duplicates.

The lookup only saves work. What makes a key take effect once is the record that `keyed` inserts.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import cast

from confluent_kafka import Message

from saferetry._base.steps import Steps
from saferetry._client.driver.types import Document
from saferetry._engine.attempt.model import Failed
from saferetry._worker.consumer.keys import COMPARED_FIELDS, Claim, TopicKeys
from saferetry._worker.consumer.processing.batch import Delivery, MessageBatch
from saferetry.errors import KeyReusedError

_MAX_QUERY_BYTES = 12 * 2**20  # a command may have 16 MiB
_ID_OVERHEAD = 64  # bytes of BSON around the texts of one `_id`
_MAX_UTF8_BYTES = 4  # for one character


class BatchKeys:
    """Gives the deliveries of one batch their claims and duplicates, anew for each attempt.

    Args:
        keys: The topic's options.
        batch: The messages, or the call of `on_failure` for one.

    Attributes:
        records: The store in which the keys are looked up.
        recorded: Those of the batch's keys that had a record at the latest `screen`.
    """

    def __init__(self, keys: TopicKeys, batch: MessageBatch) -> None:
        self.records = keys.records()
        self.recorded: set[str] = set()
        self._keys = keys
        self._batch = batch
        self._free: list[Claim] = []  # those whose keys had no record at the latest lookup

    @property
    def name(self) -> str:
        """The name under which the keys are recorded."""
        return self._keys.name

    @property
    def claimed(self) -> set[str]:
        """The keys that have been derived for the batch's messages."""
        return {claim.key for delivery in self._batch.deliveries for claim in delivery.claims}

    def derive(self, *, as_list: bool, is_decoded: bool) -> Failed | None:
        """Derive the keys of the messages anew; if one has no usable key, return why."""
        batch = self._batch
        self._free = []
        if batch.handler is None:  # `on_failure` has the claim of the attempt that failed
            return None
        for delivery in batch.deliveries:
            delivery.claims = ()
        if not is_decoded:
            self._claim_undecodable()
            return None
        for index, delivery in enumerate(batch.deliveries):
            batch.current_index = index
            arguments = cast("list[object]", delivery.argument) if as_list else [delivery.argument]
            try:
                self._claim(delivery, arguments)
            except Exception as exc:  # noqa: BLE001 - becomes the outcome
                return self._failure(delivery.messages, exc)
        return None

    def screen(self) -> Steps[Failed | None]:
        """Mark the duplicates, with one lookup; if a message reuses a key, return that."""
        batch = self._batch
        claims = [claim for delivery in batch.deliveries for claim in delivery.claims]
        firsts = yield from self._look_up(claims, "majority")
        self.recorded = set(firsts)
        for index, delivery in enumerate(batch.deliveries):
            batch.current_index = index
            try:
                delivery.duplicates = self._duplicates_in(delivery, firsts)
            except KeyReusedError as exc:
                if batch.handler is not None:
                    return self._failure(delivery.messages, exc)
                delivery.claims = ()  # `on_failure` runs, and the key stays the first message's
        return None

    def look_up_free(self) -> Steps[Document | None]:
        """Return the records that have become durable since `screen`, by key, if there are any."""
        return (yield from self._look_up(self._free, "linearizable")) or None

    def new_records(self) -> list[Document]:
        """Return the records of the messages that the latest attempt commits.

        A message that was undone alone or never reached is not among them, so its key stays free.
        """
        return [
            claim.record
            for delivery in self._batch.completed
            for claim in delivery.without_duplicates(delivery.claims)
        ]

    def _claim(self, delivery: Delivery, arguments: Iterable[object]) -> None:
        keys, app = self._keys, self._batch.label.app
        claims: list[Claim] = []
        delivery.claims = claims
        for message, argument in zip(delivery.messages, arguments, strict=True):
            claim = keys.claim_of(app, message, argument)
            claims.append(claim)  # first: if `same` fails, `on_failure` uses the key
            keys.describe(claim, argument)

    def _claim_undecodable(self) -> None:
        """Give a message the key in its header, so that `on_failure` runs once for all copies."""
        batch = self._batch
        if self._keys.is_in_header and batch.has_one_message:
            [delivery] = batch.deliveries
            with suppress(Exception):  # the decoder's error is the one to report
                claim = self._keys.claim_of(batch.label.app, delivery.messages[0], None)
                delivery.claims = [claim]

    def _duplicates_in(self, delivery: Delivery, firsts: dict[str, Document]) -> set[int]:
        """Return the indexes of the duplicates, and add the other messages to `firsts`."""
        duplicates = set()
        for index, claim in enumerate(delivery.claims):
            first = firsts.setdefault(claim.key, claim.record)
            if first is claim.record:
                self._free.append(claim)
            else:
                self._keys.check_duplicate(claim, first)
                duplicates.add(index)
        return duplicates

    def _look_up(self, claims: Sequence[Claim], read_concern: str) -> Steps[dict[str, Document]]:
        """Find the records with one query, unless thousands of long keys might not fit into it."""
        names = len(self._batch.label.app) + len(self._keys.name)
        longest = max([len(claim.key) for claim in claims], default=0)
        step = max(1, _MAX_QUERY_BYTES // (_ID_OVERHEAD + _MAX_UTF8_BYTES * (names + longest)))
        found: dict[str, Document] = {}
        for start in range(0, len(claims), step):
            ids = [claim.record["_id"] for claim in claims[start : start + step]]
            found |= yield from self.records.find_many(ids, COMPARED_FIELDS, read_concern)
        return found

    def _failure(self, messages: Sequence[Message], exc: Exception) -> Failed:
        if len(messages) == 1:  # a list is halved until the message is known
            self._batch.spans.start(messages)
            self._batch.spans.end(exc)
        return Failed(exc)
