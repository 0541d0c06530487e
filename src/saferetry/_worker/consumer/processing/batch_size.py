"""How many messages the next batch of a partition or a redrive may have, after its earlier ones.

The size shrinks after a failure, to isolate the message at fault, and doubles with each success.
An overflow of MongoDB's cache is different, because its cause is the size itself. Doubling at once
would repeat it in every other batch, and each overflow slows down the server's other clients too.
"""

from dataclasses import dataclass

from saferetry._base.error_codes import Code, code_of, error_name, is_cache_overflow
from saferetry._base.warn_once import warn_once
from saferetry._engine.attempt.model import Failed, Retry, Unavailable
from saferetry._worker.consumer.processing.batch import MessageBatch

# The batches that must commit after an overflow before a larger one is tried. The limit does not
# last for ever, because one large message or another client may have filled the cache.
_BATCHES_AFTER_OVERFLOW = 64

_TOO_LARGE = (Code.TRANSACTION_TOO_LARGE, Code.TRANSACTION_TOO_LARGE_FOR_CACHE)

_WARNING = (
    "%s: a batch of %s did not fit into MongoDB's cache (size %d, %s), so it is halved until "
    "it fits. Nothing is lost. Unless the server is overloaded, lower the topic's "
    "max_batch_size, because a larger batch is tried again from time to time"
)


@dataclass(frozen=True, slots=True)
class Overflowed(Retry):
    """The batch has filled the cache repeatedly, and was ended although it had time left."""


def has_overflowed(outcome: Retry | Unavailable | Failed) -> bool:
    """Return whether a batch has failed because it did not fit into one transaction."""
    error = outcome.error
    return (
        isinstance(outcome, Overflowed) or code_of(error) in _TOO_LARGE or is_cache_overflow(error)
    )


class BatchSize:
    """The size of the next batch of a partition or a redrive.

    Args:
        maximum: The topic's `max_batch_size`.

    Attributes:
        messages: How many the next batch may have.
    """

    def __init__(self, maximum: int) -> None:
        self.messages = maximum
        self._maximum = maximum
        self._ceiling = maximum
        self._batches_under_ceiling = 0  # that are still to commit

    def grow_from(self, size: int) -> None:
        """Double a size that has just succeeded, unless a recent overflow forbids that."""
        if self._batches_under_ceiling:
            self._batches_under_ceiling -= 1
        else:
            self._ceiling = self._maximum
        self.messages = min(2 * size, self._ceiling)

    def shrink_after(self, batch: MessageBatch, outcome: Retry | Unavailable | Failed) -> None:
        """End the next batch before the call that has failed, or else halve it."""
        reached = batch.reached_count
        is_overflow = has_overflowed(outcome)
        is_one_call = len(batch.deliveries) == 1
        if is_overflow or is_one_call or batch.has_returned:
            self.messages = max(1, reached // 2)
        else:
            self.messages = max(1, batch.current_index)
        if is_overflow:
            self._ceiling = self.messages
            self._batches_under_ceiling = _BATCHES_AFTER_OVERFLOW
            app, handler = batch.label.app, batch.label.handler
            warn_once((app, handler), _WARNING, app, handler, reached, error_name(outcome.error))
