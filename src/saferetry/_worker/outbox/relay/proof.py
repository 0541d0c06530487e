"""Keeps each committed message in the outbox until a `read_committed` consumer can see it.

Kafka acknowledges a commit before it writes the *marker* that ends the transaction in each
partition. Kafka 4.3 and 4.4 skip the marker of a partition that has no leader (KAFKA-20734). The
producer's next marker there then decides, so an abort discards the acknowledged messages too.

The relay therefore wants proof before it deletes a message. That is the partition's last stable
offset, below which all transactions have ended. For example, the relay commits a message at offset
40. If the last stable offset is then 42, it deletes the message. If it is 37, because another
producer's transaction is open there, the relay *holds* the message: it notes the offset in the
outbox, goes on with later messages, and looks again in each round.

Two simpler designs do not work. If the relay waited for the proof before its next round, any other
producer's open transaction would stall it. If it asked for proof only after an error, the messages
would already be deleted, because a timeout or a successor can abort a transaction at any moment.

An abort moves the last stable offset too, so that offset proves a commit only while the relay has
aborted nothing in the topic. After an abort, the topic's held messages are *doubted*. The topic
waits until a fetch has shown which of them are lost, and those are *released*: they return to their
place in the queue. A fetch is not the first choice, because it takes a message that compaction or
retention has removed for a lost one, whose resend could overwrite another producer's newer value.

If the last stable offset stays at 40, the marker is missing. The relay then aborts a transaction
there on purpose, which writes one, and treats the held messages as after any other abort.

If it stays below for longer than a transaction can last, the open transaction may be one that the
relay has aborted, and whose marker is missing. Any commit there would end it, so the relay sends
the partition's last held round again, or all its held messages if they are doubted.

A partition's messages are deleted from the first onwards, and released from the last backwards. So
whatever is sent again is the end of what was sent before, and each key ends with its latest value.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from saferetry._base import clock
from saferetry._base.log_limit import Throttle
from saferetry._client.driver.types import Document
from saferetry._worker.outbox.relay.lease import Batch, Lease
from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.relay.reader import Reader
from saferetry._worker.outbox.relay.spans import Layout, Place, Span
from saferetry._worker.runtime.blocking import StepRunner

_MAX_DELETED = 5_000  # held messages, after which a command takes no further span

# All durations are in seconds.
_MARKER_PAUSES = (0.0, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128)
_SWEEP_INTERVAL = 0.1
_UNANSWERED_INTERVAL = 2.0
# For how long a partition may stand still:
_MARKER_PATIENCE = 2.0  # at a held message, until the relay forces a marker
_ROUTINE_PATIENCE = 30.0  # anywhere, until it warns, and forces a marker for doubted messages
_LAST_PATIENCE = 960.0  # until it sends again; above Kafka's `transaction.max.timeout.ms`

_log = logging.getLogger("saferetry")


@dataclass(slots=True)
class Standstill:
    """A partition whose last stable offset does not move. It outlasts a term.

    Attributes:
        stable: That offset, if Kafka has told it.
        last: The offset of the last held message.
        since: When that stable offset was first seen, by `clock.monotonic`.
        idle_since: When that held message was first seen with it. Its commit has written a marker
            and found the log, so the relay's remedies wait from then on.
        warned_after: The seconds from `since` until the latest warning.
        forced_after: The seconds from `idle_since` until the latest forced marker.
        checked_after: The seconds from `idle_since` until the latest check that the log exists.
    """

    stable: int | None
    last: int
    since: float
    idle_since: float
    warned_after: float = 0.0
    forced_after: float = 0.0
    checked_after: float = 0.0


class _Look(NamedTuple):
    """A topic's last stable offsets, whether all its held partitions have one, and their time."""

    offsets: dict[Place, int]
    is_complete: bool
    at: float


class Proof:
    """One term's account of the held messages. Not thread-safe.

    Attributes:
        doubted: The topics to which nothing may be sent, since it could overtake lost messages.
    """

    def __init__(
        self,
        lease: Lease,
        pending: PendingMessages,
        reader: Reader,
        run_steps: StepRunner,
        standstills: dict[Place, Standstill],
    ) -> None:
        self.doubted: set[str] = set()
        self._lease = lease
        self._pending = pending
        self._reader = reader
        self._run = run_steps
        self._standstills = standstills
        self._held: dict[str, dict[Place, list[Span]]] = {}  # by topic, in the order of each log
        self._sweep_at: dict[str, float] = {}
        # By topic and cause, because one transaction can stop all of a topic's partitions.
        self._warnings = defaultdict[tuple[str, str], Throttle](lambda: Throttle(_ROUTINE_PATIENCE))

    @property
    def topics(self) -> set[str]:
        """The topics that have held messages."""
        return set(self._held)

    def count(self, topic: str) -> int:
        """Return how many of a topic's messages are held."""
        return sum(span.size for spans in self._held.get(topic, {}).values() for span in spans)

    def inherit(self, doubted: Iterable[str] | None, releasing: Span | None = None) -> None:
        """Take over the held messages, or release them all if their history is unknown.

        Args:
            doubted: The topics in which a transaction was aborted, or None if that is unknown.
            releasing: Where an earlier term's release has begun. If only a part of it were sent
                again, a key could end with an old value.
        """
        held = sorted(self._run(self._pending.held()))
        if doubted is None:
            if held:
                self._run(self._pending.release_all())
            return
        for span in held:
            self._spans_in(span.place, create=True).append(span)
        self.doubt(doubted)
        if releasing is not None:
            spans = self._spans_in(releasing.place)
            if rest := [span for span in spans if span.last >= releasing.first]:
                self._release(rest, "an earlier attempt to do so was interrupted")

    def doubt(self, topics: Iterable[str]) -> None:
        """Note that a transaction in these topics is aborted. The lease must record that next."""
        self.doubted |= self._held.keys() & topics

    def finish(self, batch: Batch, layout: Layout, *, is_inherited: bool = False) -> None:
        """Delete a committed batch's messages as far as they are stable, and hold the others.

        Args:
            batch: Has the messages' IDs.
            layout: Its spans, without the messages that are deleted or held already.
            is_inherited: Whether an earlier term has sent the batch.
        """
        queued = [span for span in layout if self._spans_in(span.place)]
        unproven = {*queued, *self._await_markers([span for span in layout if span not in queued])}
        ids = {span: [batch.ids[index] for index in layout[span]] for span in layout}
        if to_hold := {span: ids[span] for span in unproven if ids[span]}:
            self._run(self._pending.hold(to_hold))
        if arrived := [each for span in layout if span not in unproven for each in ids[span]]:
            # A successor's abort may have moved those offsets. Before that, it takes charge of the
            # messages, unless an earlier term has held them. A renewal rules a successor out.
            if is_inherited or self._lease.needs_renewal:
                self._run(self._lease.renew())
            self._run(self._pending.delete(arrived))
        # This comes last, because it may release messages, which must not pass for arrived ones.
        for span in unproven:
            self._add(span, is_inherited=is_inherited)

    def sweep(self, keep_lease: Callable[[], None]) -> dict[Place, Document]:
        """Delete the held messages that have arrived, and return the lost ones to their queues.

        Args:
            keep_lease: Called between requests to Kafka. It may raise to give up.

        Returns:
            The partitions in which to force a marker, each with the message to abort there. That is
            its last one, which does no harm even if Kafka skips this marker as well.
        """
        looks = {}
        for topic in list(self._held):
            if clock.monotonic() >= self._sweep_at.get(topic, 0.0):
                keep_lease()
                looks[topic] = self._look_at(topic)
        offsets = {place: end for look in looks.values() for place, end in look.offsets.items()}
        doubted = {place: end for place, end in offsets.items() if place.topic in self.doubted}
        self._delete_stable({place: end for place, end in offsets.items() if place not in doubted})
        self._resolve_doubts(doubted, keep_lease)
        stuck = {}
        for topic, look in looks.items():
            for place, spans in list(self._held.get(topic, {}).items()):
                keep_lease()
                if not self._lacks_marker(spans, look.offsets.get(place), look.at):
                    continue
                if message := self._run(self._pending.last_held(place)):
                    stuck[place] = message
                else:  # someone has given them up
                    self._keep(place, [])
            pause = _SWEEP_INTERVAL if look.is_complete else _UNANSWERED_INTERVAL
            self._sweep_at[topic] = clock.monotonic() + pause
        return stuck

    def _look_at(self, topic: str) -> _Look:
        partitions = self._held[topic]
        offsets = self._reader.stable_offsets(partitions)
        has_passed = any(partitions[place][0].last < end for place, end in offsets.items())
        if has_passed and not self._reader.confirm_cluster(topic):
            offsets = {}  # they may be a mirror's
        return _Look(offsets, len(offsets) == len(partitions), clock.monotonic())

    def _await_markers(self, spans: list[Span]) -> list[Span]:
        """Give Kafka a moment to write a commit's markers, and return the spans still unstable."""
        for pause in _MARKER_PAUSES if spans else ():
            clock.sleep(pause)
            offsets = self._reader.stable_offsets([span.place for span in spans])
            is_answered = len(offsets) == len(spans)
            spans = [span for span in spans if offsets.get(span.place, 0) <= span.last]
            # Any other offset waits for another producer.
            if not is_answered or all(offsets[span.place] != span.first for span in spans):
                break
        return spans

    def _delete_stable(self, offsets: dict[Place, int]) -> None:
        passed = [
            span
            for place, end in offsets.items()
            for span in self._spans_in(place)
            if span.last < end
        ]
        if passed:
            self._run(self._lease.renew())  # so no successor's abort has moved those offsets
            self._delete(passed)

    def _resolve_doubts(self, offsets: dict[Place, int], keep_lease: Callable[[], None]) -> None:
        """Look for the last span of each partition, until one is found or none is left.

        An abort undoes everything since the last marker, so a visible span proves the earlier ones.
        """
        arrived: list[Span] = []
        for place, end in offsets.items():
            while (spans := self._spans_in(place)) and spans[-1].last < end:
                keep_lease()
                is_visible = self._reader.is_visible(spans[-1])
                if is_visible:
                    arrived += spans
                if is_visible is not False:
                    break
                self._release(spans[-1:], "Kafka does not show them after an abort")
        self._delete(arrived)

    def _lacks_marker(self, spans: list[Span], stable: int | None, now: float) -> bool:
        """Deal with a partition that stands still, and return whether to force a marker in it.

        Args:
            spans: Its held messages.
            stable: Its last stable offset, if Kafka has told it.
            now: When Kafka was asked. A wait for MongoDB since then says nothing about Kafka.
        """
        place = spans[0].place
        standstill = self._note_standstill(spans[-1], stable, now)
        seconds = now - standstill.idle_since
        is_doubted = place.topic in self.doubted

        if seconds >= max(_ROUTINE_PATIENCE, 2 * standstill.checked_after):
            standstill.checked_after = seconds
            if self._reader.is_beyond_log(spans[-1]):
                self._release(spans, "its log is gone")
                return False
        if now - standstill.since >= max(_ROUTINE_PATIENCE, 2 * standstill.warned_after):
            standstill.warned_after = now - standstill.since
            cause = "has no leader that answers" if stable is None else "has an open transaction"
            if self._warnings[place.topic, cause].admit():
                _log.warning("the outbox holds messages for %s, which %s", place, cause)
        if stable is None:
            return False
        if seconds >= _LAST_PATIENCE:
            # The open transaction may be an aborted one of the relay's, which any commit ends.
            self._release(spans if is_doubted else spans[-1:], "a transaction stays open there")
            return False
        is_at_held = any(span.first == stable for span in spans)
        patience = _MARKER_PATIENCE if is_at_held else _ROUTINE_PATIENCE
        if not (is_at_held or is_doubted) or seconds < max(patience, 2 * standstill.forced_after):
            return False
        standstill.forced_after = seconds
        return True

    def _note_standstill(self, last_span: Span, stable: int | None, now: float) -> Standstill:
        place, last = last_span.place, last_span.last
        stable = None if stable is None else min(stable, last + 1)
        known = self._standstills.get(place)
        if known is None or known.stable != stable:
            self._standstills[place] = Standstill(stable, last, now, now)
        elif known.last != last:
            self._standstills[place] = Standstill(
                stable, last, known.since, now, known.warned_after
            )
        return self._standstills[place]

    def _add(self, span: Span, *, is_inherited: bool) -> None:
        """Note a held span. Spans of one log never overlap, but a predecessor may have held it."""
        spans = self._spans_in(span.place, create=True)
        is_held_already = is_inherited and bool(spans) and spans[-1][:3] == span[:3]
        if not is_held_already:
            spans.append(span)
        is_new_log = len(spans) > 1 and span.first <= spans[-2].last
        if is_new_log:
            self._release(spans, "its log was replaced")

    def _delete(self, spans: Sequence[Span]) -> None:
        """Delete the first spans of some partitions, which come in the order of each log."""
        for piece in _pieces(spans):
            if self._lease.needs_renewal:
                self._run(self._lease.renew())
            last_spans = {span.place: span for span in piece}
            self._run(self._pending.delete_held(*last_spans.values()))
            for place, count in Counter(span.place for span in piece).items():
                self._keep(place, self._spans_in(place)[count:])

    def _release(self, spans: Sequence[Span], reason: str) -> None:
        """Return a partition's last spans to the queue."""
        place, size = spans[0].place, sum(span.size for span in spans)
        self._run(self._lease.announce_release(min(spans)))
        self._run(self._pending.release(min(spans)))
        _log.warning("the relay sends messages for %s again, since %s: %d", place, reason, size)
        self._keep(place, self._spans_in(place)[: -len(spans)])

    def _spans_in(self, place: Place, *, create: bool = False) -> list[Span]:
        if create:
            return self._held.setdefault(place.topic, {}).setdefault(place, [])
        return self._held.get(place.topic, {}).get(place, [])

    def _keep(self, place: Place, spans: list[Span]) -> None:
        partitions = self._held[place.topic]
        partitions[place] = spans
        if not spans:
            del partitions[place]
            self._standstills.pop(place, None)
        if not partitions:
            del self._held[place.topic]
            self._sweep_at.pop(place.topic, None)
            self.doubted.discard(place.topic)


def _pieces(spans: Iterable[Span]) -> Iterator[list[Span]]:
    """Divide spans among commands, so that few of those that time out can be running at once."""
    piece: list[Span] = []
    size = 0
    for span in spans:
        piece.append(span)
        size += span.size
        if size >= _MAX_DELETED:
            yield piece
            piece, size = [], 0
    if piece:
        yield piece
