"""Divides a poll interval into shares, and hands them out by the poll settings.

Kafka expels a consumer that does not poll again within its poll interval, so all messages of a poll
must be done by then, with their retries. If each call could retry for the whole interval, the first
few would use it up. An even *share* for each message is too short for an election, however, which
delays a poll once and not once for each message. Half of each share is therefore kept for its
message, and the other halves form a *reserve* on which any call of the poll can draw.

For example, an interval of 300 seconds leaves 270 after a margin for the commit. With polls of 500
messages, a share is 0.54 seconds. A call for one message gets 0.27 seconds and what is left of the
reserve of 135, and a call for the whole poll gets all 270.
"""

import math
import threading

from saferetry._base import clock
from saferetry._client.poll_budget.poll_reserve import FailedCalls, Loans, RecentUnits
from saferetry._client.poll_budget.share import DEFAULT_POLL_INTERVAL_MS, POLL_MARGIN, Share
from saferetry.settings import Settings

_SMALLEST_PART = 0.1  # of its shares, with which a bulk write or batch is still begun
_ORDINARY_PART = 0.9  # of its shares, within which a call ends if it leaves time for a clean-up


def even_shares(seconds: float, units: int, *, among: int) -> float:
    """Return the time for some of the units that share these seconds; at most all of it."""
    return seconds * min(units, among) / among


class PollShares:
    """The shares of a full poll.

    Attributes:
        interval: the poll interval in seconds.
        records: how many messages one poll can return.
        reserve: the seconds that the calls of a poll have in common.
        kept: the seconds that are kept for each message of a full poll.
    """

    def __init__(self, interval: float, records: int) -> None:
        self.interval = interval
        self.records = records
        self._usable = (1 - POLL_MARGIN) * interval
        self.reserve = self._usable / 2
        self.kept = (self._usable - self.reserve) / records

    def seconds_for(self, units: int) -> float:
        """Return the even shares of this many messages or operations in a full poll."""
        return even_shares(self._usable, units, among=self.records)


class _Losses(threading.local):
    """The time for which one thread's calls have waited in vain since `began`."""

    began = -math.inf
    counted_until = -math.inf
    seconds = 0.0


class PollSettings(PollShares):
    """Gives shares by the settings, without knowing when the application polls.

    Only a call with several shares can take a whole interval, and so a loop around it could take
    many. Such a call therefore does not get the time that its thread has lost in failed calls,
    until an interval has passed since the first of them. Successful calls are not deducted in this
    way, because a poll may have followed each.

    A call for one message grows by the operations of its bulk write, which may stand for as many
    messages or for that one alone. They therefore do not return to the reserve what failed calls
    have borrowed. The time that is kept for each operation stays, although it can make a poll late:
    a call that will fail cannot be told from one that needs this time now that MongoDB is back.

    For example, with an interval of 300 seconds, 500 records and a bulk write of 50 operations for
    each message, an outage can outlast the interval in a poll of more than 120 messages.
    """

    explanation = (
        "the deadline from the poll settings has passed. If MongoDB is healthy, raise "
        "SAFERETRY_MAX_POLL_INTERVAL_MS or lower SAFERETRY_MAX_POLL_RECORDS, as in the consumer"
    )

    def __init__(self, settings: Settings) -> None:
        interval_ms = settings.max_poll_interval_ms or DEFAULT_POLL_INTERVAL_MS
        super().__init__(interval_ms / 1000, settings.max_poll_records or 1)
        self._losses = _Losses()
        self._failed_calls = FailedCalls(self.interval, self.records)
        self._recent_units = RecentUnits(self.interval, self.records)
        self._loans = Loans(self.interval)
        self._ordinary_loan = _ORDINARY_PART * self.seconds_for(1) - self.kept  # for each unit
        self._excess = Loans(self.interval)  # the part of each loan beyond that
        self._share_exceeded_at = -math.inf

    def take(self, units: int, earlier: Share | None = None) -> float:
        """Return the seconds from now for this many units."""
        now = clock.monotonic()
        if earlier is None:
            began, new_units = now, units
        else:
            began, new_units = earlier.taken, units - earlier.units
        polled_at = self._recent_units.add(new_units, began)
        seconds = self._kept_for(units) + self.reserve
        if self._loans.latest > polled_at:
            seconds -= self._borrowed_before(units, polled_at, began)
            if self._share_exceeded_at <= polled_at:  # even shares then fit, whatever was borrowed
                seconds = max(seconds, self.seconds_for(units))
        if units > 1 and now < self._losses.began + self.interval:
            left = self._usable - self._losses.seconds
            # A write that is not sent is better than one that is stopped halfway.
            is_worth_sending = left >= _SMALLEST_PART * self.seconds_for(units)
            seconds = min(seconds, left) if is_worth_sending else 0.0
        if self._failed_calls.exist:
            seconds = min(seconds, self._left_by_failures(units, earlier, began))
        return seconds - (now - began)

    def without_reserve(self, units: int, spent: float) -> float:  # noqa: ARG002 - the protocol's
        """Return the even shares of these units."""
        return self.seconds_for(units)

    def count_as_ended(self, share: Share) -> None:
        """Deduct from the reserve what a call has taken beyond the time that was kept for it."""
        now = clock.monotonic()
        borrowed = now - share.taken - self.kept * share.units
        if borrowed > 0:
            self._loans.add(borrowed, share.taken)
            self._excess.add(borrowed - self._ordinary_loan * share.units, share.taken)
            if now - share.taken > self.seconds_for(share.units):
                self._share_exceeded_at = now

    def count_as_lost(self, share: Share) -> None:
        """Deduct the time of a failed call. Concurrent tasks lose the same time only once."""
        has_grown = share.first_units == 1 < share.units
        self._failed_calls.add(share.taken, self._kept_for(share.units), has_grown=has_grown)
        losses = self._losses
        if share.taken >= losses.began + self.interval:
            losses.began = share.taken
            losses.seconds = 0.0
        now = clock.monotonic()
        losses.seconds += now - max(share.taken, losses.counted_until)
        losses.counted_until = now

    def _left_by_failures(self, units: int, earlier: Share | None, began: float) -> float:
        """Return the most that a call may take if each call of its poll has had one message."""
        if earlier is None:
            self._failed_calls.count_call(units, began)
        first_units = units if earlier is None else earlier.first_units
        if first_units > 1 or (units == 1 and not self._failed_calls.has_any_grown):
            return math.inf
        return self._kept_for(units) + max(0.0, self.reserve - self._failed_calls.borrowed)

    def _kept_for(self, units: int) -> float:
        return self.kept * min(units, self.records)

    def _borrowed_before(self, units: int, polled_at: float, began: float) -> float:
        """Return the most that the earlier calls of a call's poll can have taken from the reserve.

        If each message has a task of its own, the time since `polled_at` can span several polls.
        Ordinary loans therefore count only for as many messages as one poll has.
        """
        ordinary = self._ordinary_loan * max(0, self.records - units)
        in_one_poll = ordinary + self._excess.between(polled_at, began)
        return min(self._loans.between(polled_at, began), in_one_poll, self.reserve)
