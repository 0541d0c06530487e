"""How many messages a `batch=True` handler gets, so that one call fits into the poll interval.

A batch of single messages ends between two calls when it has taken long. A list cannot be cut
short, so its length must follow from the time that earlier lists have taken. That time says nothing
about how much of it a call takes at any length, which only the *trial* of a longer list can show.
"""

import math

_SHARE = 0.5  # of the poll interval; the rest is for messages that are slower than the last ones
# One quick message is no proof for hundreds, but each step to the maximum costs a commit.
_GROWTH = 32
_TRIAL_GROWTH = 2  # fits into the poll interval even if the time grows as much
# Up to this multiple of the quickest call's time, a call's length has hardly mattered.
_SIMILAR_TIME = 1.5
_MAX_LISTS_BETWEEN_TRIALS = 256


class BatchLimit:
    """The length of a partition's next list. It begins at one, because nothing is measured yet.

    Args:
        poll_interval: The seconds after which a call counts as hanging; infinite if none does.
        maximum: The topic's `max_batch_size`.

    Attributes:
        messages: How many the next list may have.
        is_trial: Whether that is more than the measured time vouches for.
    """

    def __init__(self, poll_interval: float, maximum: int) -> None:
        self._seconds = _SHARE * poll_interval
        self._maximum = maximum
        self.messages = maximum if poll_interval == math.inf else 1
        self.is_trial = False
        self._quickest = math.inf
        self._lists_between_trials = 1
        self._lists_until_trial = 0
        self._length_for_retry = 1

    def on_processed(self, messages: int, seconds: float) -> None:
        """Adapt to a list of this length that has taken this long."""
        self._quickest = seconds if messages == 1 else min(self._quickest, seconds)
        self._length_for_retry = 1
        self._lists_until_trial -= 1
        if seconds > self._seconds:
            self.on_failed()
        proportional = messages * self._seconds / seconds if seconds > 0 else math.inf
        affordable = min(proportional, _GROWTH * max(self.messages, messages), self._maximum)
        trial = min(_TRIAL_GROWTH * messages, self._maximum)
        self.is_trial = (
            trial > affordable
            and seconds <= min(self._seconds, _SIMILAR_TIME * self._quickest)
            and self._lists_until_trial <= 0
        )
        self.messages = trial if self.is_trial else max(1, int(affordable))

    def on_failed(self) -> None:
        """Put off the next trial, if a list that has failed or taken too long was one."""
        if self.is_trial:
            self.is_trial = False
            self._lists_between_trials = min(
                2 * self._lists_between_trials, _MAX_LISTS_BETWEEN_TRIALS
            )
            self._lists_until_trial = self._lists_between_trials

    def intervals_for(self, length: int, *, is_retry: bool) -> int:
        """Return how many poll intervals a list may take before it counts as hanging.

        A retry's list grows although no call has been measured. The handler may have failed for
        another reason than its length, and may then need an interval for each of its messages.
        """
        if length == 1 or not (is_retry or self.is_trial):
            return 1
        return max(_TRIAL_GROWTH, math.ceil(length / self.messages))

    def length_for_retry(self) -> int:
        """Return the length to offer a handler that has asked to retry a list of one.

        It may be waiting for more messages. Successive calls return each power of two in turn,
        because a longer list may hold a message that fails.
        """
        is_measured = self._quickest < math.inf
        longest = max(self.messages, _TRIAL_GROWTH) if is_measured else self._maximum
        longest = min(longest, self._maximum)
        previous = self._length_for_retry if self._length_for_retry < longest else 1
        self._length_for_retry = min(2 * previous, longest)
        return self._length_for_retry
