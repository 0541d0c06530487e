"""The queue between the polling thread and the worker that processes a partition."""

from __future__ import annotations

from collections import deque

from confluent_kafka import Message

_MAX_MESSAGES = 10_000
_MAX_BYTES = 16_000_000


class MessageBuffer:
    """The messages of one partition that have been polled but not yet processed.

    The polling thread may append while one worker reads and removes at the front. The buffer
    never rejects a message: the polling thread watches `utilization` and pauses fetching.
    """

    def __init__(self) -> None:
        self._messages: deque[Message] = deque()
        # Each total is written by one thread only, so neither needs a lock.
        self._bytes_added = 0
        self._bytes_removed = 0

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def utilization(self) -> float:
        """How full the buffer is, by count or by size, whichever is higher; 1.0 is full."""
        size = self._bytes_added - self._bytes_removed
        return max(len(self._messages) / _MAX_MESSAGES, size / _MAX_BYTES)

    @property
    def first(self) -> Message:
        """The oldest message. The buffer must not be empty."""
        return self._messages[0]

    def peek(self, limit: int) -> list[Message]:
        """Return up to `limit` of the oldest messages without removing them."""
        # By index, because a deque's iterator raises if another thread appends.
        count = min(limit, len(self._messages))
        return [self._messages[index] for index in range(count)]

    def append(self, message: Message) -> None:
        """Add a polled message."""
        self._bytes_added += len(message)
        self._messages.append(message)

    def remove_first(self) -> None:
        """Discard the oldest message."""
        self._bytes_removed += len(self._messages.popleft())

    def clear(self) -> None:
        """Discard all messages. No worker may be using the buffer."""
        self._messages.clear()
        self._bytes_added = self._bytes_removed
