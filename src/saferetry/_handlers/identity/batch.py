"""The identity of a polled batch, in which each message has an idempotency record of its own.

These records have the `_id` that a call with one message uses. So neither how a redelivery is cut
nor a change between the single and the batch form of a handler repeats a message.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient, Document
from saferetry._frameworks import faststream
from saferetry._handlers.identity.batch_data import digest_of_possible_total, item_count
from saferetry._handlers.identity.call import BATCH_FIELD, CallIdentity, message_fields
from saferetry._handlers.identity.fingerprint import MESSAGE_FIELD, FingerprintRule, MessageMark
from saferetry._handlers.identity.polled_batch import PolledBatch
from saferetry.errors import KeyReusedError

_USUAL_NAMES = ("message", "msg", "m", "record", "event")
_UNCOMPARED_FIELD = "uncompared"


@dataclass(slots=True, kw_only=True)
class BatchIdentity(CallIdentity):
    """Names the messages of one transaction. The fingerprint is that of the other arguments.

    Attributes:
        entries: what each message's record says about it, by position.
        batch: the call's arguments.
        rule: the handler's `same=` option.
        uncompared: a hash of each argument that the option leaves out, and that may be a total.
    """

    entries: Mapping[str, MessageMark]
    batch: PolledBatch
    rule: FingerprintRule
    uncompared: Mapping[str, str]

    @property
    def record_ids(self) -> list[dict[str, str]]:
        """The `_id` of each message's record."""
        return [{"app": self.app, "handler": self.handler, "key": key} for key in self.entries]

    def new_records(self) -> Iterator[dict[str, object]]:
        """Yield each message's record, without its expiry, after `finish`.

        It has `BATCH_FIELD` in place of the `arguments` of a single call's record.
        """
        shared = self._argument_fields()
        if not all(map(self.rule.compares, self.batch.shared_arguments)):
            shared[_UNCOMPARED_FIELD] = dict(self.uncompared)
        fields = {**self._common_fields(), BATCH_FIELD: shared}
        changed = self.after.entries if isinstance(self.after, BatchIdentity) else {}
        for record_id, (position, mark) in zip(self.record_ids, self.entries.items(), strict=True):
            yield {"_id": record_id, **fields, **message_fields(mark, changed.get(position))}

    def indivisible_argument(self) -> str | None:
        """Return an argument that would take effect again for each part of this batch, if any."""
        return next(
            itertools.chain(self.batch.uncut_data(of_any_length=True), self.uncompared), None
        )

    def check_records(self, records: Mapping[str, Document], client: AnyClient) -> Steps[None]:
        """Compare the messages with the records that are stored under their positions.

        Raises:
            KeyReusedError: one is of different work.
        """
        # The records of one batch repeat its arguments, which are compared once.
        batches = (record.get(BATCH_FIELD) for record in records.values())
        calls = list({repr(each): each for each in batches}.values())
        has_same_arguments = True
        for call in filter(None, calls):
            has_same_arguments &= yield from self.has_same_arguments(call, client)
        for position, record in records.items():
            self._check_same_function(record)
            self._check_same_message(record, self.entries[position])
        if 0 < len(records) < len(self.entries):
            self._check_can_be_cut(calls, is_constant=has_same_arguments and all(calls))
        if not has_same_arguments:
            raise KeyReusedError(
                f"{self.handler}: one of these messages was processed with other arguments. If an "
                "argument is computed from the messages, as a total is, do that inside the "
                "function. Only one that says nothing about the work, such as a request's ID, may "
                f"be left out for new messages with same=({self.batch.parameter!r},)"
            )
        for position, record in records.items():
            is_older = record.keys().isdisjoint((BATCH_FIELD, MESSAGE_FIELD))
            if is_older and self.entries[position].digest:
                yield from self._check_older_record(record, self.batch.index_of[position], client)
            self._check_same_databases(record)

    def _check_can_be_cut(self, calls: Sequence[Document | None], *, is_constant: bool) -> None:
        """Refuse to leave out messages whose data may be in another argument too.

        What another batch was called with is not this one's data.

        Args:
            calls: the arguments with which those messages were processed; None for a single one.
            is_constant: whether the compared arguments were the same then.
        """
        stored = [each[_UNCOMPARED_FIELD] for each in calls if each and _UNCOMPARED_FIELD in each]
        changed = [
            name
            for name, digest in self.uncompared.items()
            if any(each.get(name) != digest for each in stored)
        ]
        unchanged = self.uncompared.keys() - changed if len(stored) == len(calls) else ()
        suspects = [
            name
            for name in self.batch.uncut_data(of_any_length=False)
            if name in self.batch.injected
            or not (is_constant if self.rule.compares(name) else name in unchanged)
        ]
        if name := next(iter(suspects + changed), None):
            raise KeyReusedError(
                f"{self.handler}: some of these messages have taken effect, but {name!r} seems "
                "to hold data of all of them, which would be applied again. Compute or obtain it "
                f"inside the function. {faststream.BODY_HINT}"
            )

    def _check_older_record(self, record: Document, index: int, client: AnyClient) -> Steps[None]:
        """Compare a message with a record of 0.2 or 0.3, which hashed its parameter's name too."""
        arguments = self.batch.shared_arguments | self.batch.own_arguments(index)
        for names in self._names_in_single_form():
            try:
                rule = self.rule.renamed(names)
            except ValueError:  # another parameter has that name, or it is not an identifier
                continue
            renamed = {names.get(name, name): value for name, value in arguments.items()}
            single = CallIdentity(self.app, self.handler, "", rule.fingerprint_of(renamed))
            if (yield from single.has_same_arguments(record, client)):
                return
        raise KeyReusedError(
            f"{self.handler}: an earlier release has processed {record['_id']['key']} with "
            "another message, other arguments or another name for the message's parameter. If the "
            f"handler took single messages then, give {self.batch.parameter!r} that parameter's "
            "name"
        )

    def _names_in_single_form(self) -> Iterator[dict[str, str]]:
        """Yield what the parameters that hold a value for each message may have been called."""
        choices = {name: [name.removesuffix("s"), name] for name in self.batch.own_arguments(0)}
        choices[self.batch.parameter] += _USUAL_NAMES
        for names in itertools.product(*choices.values()):
            yield dict(zip(choices, names, strict=True))


def possible_totals(batch: PolledBatch, rule: FingerprintRule) -> Iterator[str]:
    """Yield the numbers and models that each part of a divided batch would get whole.

    One that `same=` lists is a constant. One that it leaves out, like any container, keeps the
    batch from being divided.
    """
    for name, value in batch.shared_arguments.items():
        if name == "self" or item_count(value) or not rule.compares_implicitly(name, value):
            continue
        if digest_of_possible_total(value) and name not in batch.uncut_data(of_any_length=False):
            yield name


def uncompared_data(batch: PolledBatch, rule: FingerprintRule) -> dict[str, str]:
    """Return the value for `BatchIdentity.uncompared`."""
    return {
        name: digest
        for name, value in batch.shared_arguments.items()
        if not rule.compares(name) and (digest := digest_of_possible_total(value))
    }
