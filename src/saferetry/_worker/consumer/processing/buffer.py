"""The queue between the polling thread and the worker that processes a partition."""

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import accumulate

from confluent_kafka import Message

from saferetry._worker.kafka.messages import offset_of, size_of

# At these sizes a partition stops fetching. They exceed one fetch, which a pause may waste.
_MAX_MESSAGES = 100_000
_MAX_BYTES = 16_000_000
# Beyond these totals, a partition gets no more than an equal share of them.
_POOL_MESSAGES = 400_000
_POOL_BYTES = 64_000_000
# As parts of those totals, without the buffers of partitions that are retrying.
_REFILL_AT = 0.25
_CROWDED_AT = 0.5
_RESERVE_UP_TO = 0.75


class MessageBuffer:
    """The messages of one partition that have been polled but not yet processed.

    The polling thread may append while one worker reads and removes at the front. The buffer
    never rejects a message: the polling thread asks the `BufferPool` first.

    Attributes:
        complete_below: No further message will arrive below this offset. It marks offsets that
            hold nothing to process, such as those of transaction markers.
    """

    def __init__(self) -> None:
        self.complete_below = 0
        self._messages: deque[Message] = deque()
        self._sizes: deque[int] = deque()  # measured once, because a handler may modify a message
        # Each total is written by one thread only, so neither needs a lock.
        self._bytes_added = 0
        self._bytes_removed = 0

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def size(self) -> int:
        """The number of bytes in the messages' values, keys and headers."""
        return self._bytes_added - self._bytes_removed

    @property
    def first(self) -> Message:
        """The oldest message. The buffer must not be empty."""
        return self._messages[0]

    def peek(self, limit: int) -> list[Message]:
        """Return up to `limit` of the oldest messages without removing them."""
        # By index, because a deque's iterator raises if another thread appends.
        count = min(limit, len(self._messages))
        return [self._messages[index] for index in range(count)]

    def extend(self, messages: Sequence[Message], sizes: Sequence[int] | None = None) -> None:
        """Add polled messages, with their sizes in bytes if those have been measured."""
        if sizes is None:
            sizes = [size_of(message) for message in messages]
        self._bytes_added += sum(sizes)
        self._sizes.extend(sizes)  # first, because a worker may remove a message at once
        self._messages.extend(messages)

    def remove_first(self) -> None:
        """Discard the oldest message."""
        self._messages.popleft()
        self._bytes_removed += self._sizes.popleft()

    def remove_below(self, offset: int) -> None:
        """Discard the oldest messages, up to the first that has this offset or a higher one."""
        messages = self._messages
        while messages and offset_of(messages[0]) < offset:
            messages.popleft()
            self._bytes_removed += self._sizes.popleft()

    def clear(self) -> None:
        """Discard all messages. No worker may be using the buffer."""
        self.complete_below = 0
        self._messages.clear()
        self._sizes.clear()
        self._bytes_added = self._bytes_removed


class BufferPool:
    """Bounds the memory of all buffers, and lets no stalled partition starve the others.

    Attributes:
        drained: How much the workers have taken so far, in multiples of the whole pool.
    """

    def __init__(self) -> None:
        self.drained = 0.0
        self._buffer_count = 0
        self._messages = self._bytes = 0
        self._stalled_messages = self._stalled_bytes = 0

    def measure(self, moving: Sequence[MessageBuffer], stalled: Sequence[MessageBuffer]) -> None:
        """Update the totals, which do not follow the workers' removals by themselves."""
        self._buffer_count = len(moving) + len(stalled)
        self._stalled_messages = sum(len(buffer) for buffer in stalled)
        self._stalled_bytes = sum(buffer.size for buffer in stalled)
        messages = self._stalled_messages + sum(len(buffer) for buffer in moving)
        size = self._stalled_bytes + sum(buffer.size for buffer in moving)
        self.drained += _part_of_pool(self._messages - messages, self._bytes - size)
        self._messages, self._bytes = messages, size

    @property
    def has_room(self) -> bool:
        """Whether the workers will soon need more messages."""
        return self._moving_part < _REFILL_AT

    @property
    def is_crowded(self) -> bool:
        """Whether no more of a backlog should be fetched."""
        return self._moving_part >= _CROWDED_AT

    @property
    def has_reserve(self) -> bool:
        """Whether one more fetch is likely to fit."""
        return self._moving_part < _RESERVE_UP_TO

    @property
    def small_backlog(self) -> float:
        """The number of messages that every partition could fetch without crowding the pool."""
        return _REFILL_AT * _POOL_MESSAGES / max(1, self._buffer_count)

    def admit(self, buffer: MessageBuffer, messages: Sequence[Message]) -> list[int]:
        """Count messages until the buffer would have used up its share, and return their sizes.

        An empty buffer always gets one.
        """
        sizes = list(map(size_of, messages))
        bytes_before = list(accumulate(sizes, initial=0))

        def is_refused(index: int) -> bool:
            return not self._is_within_share(1.0, buffer, index, bytes_before[index])

        count = bisect_left(range(len(sizes)), True, key=is_refused)
        self._messages += count
        self._bytes += bytes_before[count]
        return sizes[:count]

    def is_full(self, buffer: MessageBuffer) -> bool:
        """Return whether a buffer should fetch no more, although it takes what has been fetched."""
        return len(buffer) >= _MAX_MESSAGES or buffer.size >= _MAX_BYTES

    def needs_refill(self, buffer: MessageBuffer) -> bool:
        """Return whether a buffer has enough room to be worth a fetch."""
        is_low = len(buffer) < _MAX_MESSAGES / 2 and buffer.size < _MAX_BYTES / 2
        return is_low and self._is_within_share(0.5, buffer)

    @property
    def _moving_part(self) -> float:
        messages = self._messages - self._stalled_messages
        return _part_of_pool(messages, self._bytes - self._stalled_bytes)

    def _is_within_share(
        self, utilization: float, buffer: MessageBuffer, more_messages: int = 0, more_bytes: int = 0
    ) -> bool:
        """Return whether each limit is met by the pool, or would be if all buffers were alike."""
        length, size = len(buffer) + more_messages, buffer.size + more_bytes
        messages = min(self._messages + more_messages, length * self._buffer_count)
        total_size = min(self._bytes + more_bytes, size * self._buffer_count)
        return messages < utilization * _POOL_MESSAGES and total_size < utilization * _POOL_BYTES


def _part_of_pool(messages: int, size: int) -> float:
    return max(messages / _POOL_MESSAGES, size / _POOL_BYTES)
