"""How many messages a `batch=True` handler gets, so that one call fits into the poll interval.

A batch of single messages ends between two calls when it has taken long. A list cannot be cut
short, so its length must follow from the time that earlier lists have taken.
"""

from __future__ import annotations

import math

_SHARE = 0.5  # of the poll interval; the rest is for messages that are slower than the last ones
# One quick message is no proof for hundreds, but each step to the maximum costs a commit.
_GROWTH = 32


class BatchLimit:
    """The length of a partition's next list. It begins at one, because nothing is measured yet.

    Args:
        poll_interval: The seconds after which a call counts as hanging; infinite if none does.
        maximum: The topic's `max_batch_size`.

    Attributes:
        messages: How many the next list may have.
    """

    def __init__(self, poll_interval: float, maximum: int) -> None:
        self._seconds = _SHARE * poll_interval
        self._maximum = maximum
        self.messages = maximum if poll_interval == math.inf else 1

    def on_processed(self, messages: int, seconds: float) -> None:
        """Adapt to a list of this length that has taken this long."""
        affordable = messages * self._seconds / seconds if seconds > 0 else math.inf
        self.messages = max(1, int(min(affordable, _GROWTH * self.messages, self._maximum)))
