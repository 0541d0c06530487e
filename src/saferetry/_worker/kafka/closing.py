"""Closes Kafka clients in threads of their own.

Closing waits for librdkafka's threads, which an unreachable broker can hold up for ever. A client
that is merely dropped does the same in its destructor, in whichever thread collects garbage.
"""

import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from saferetry.errors import SafeRetryError

CLOSE_TIMEOUT = 2.0  # seconds for which a caller that can afford it waits for the thread

# confluent-kafka warns if a failed producer cannot flush or abort. That failure has been reported.
warnings.filterwarnings("ignore", "Producer .* during close", RuntimeWarning, r"saferetry\.")


def close_aside(close: Callable[[], object]) -> threading.Thread:
    """Start a thread that calls `close`, and return it. Nothing may use the client any longer."""

    def close_quietly() -> None:
        # A failed client repeats its fatal error, and warnings may have been turned into errors.
        with suppress(KafkaException, SystemError, RuntimeWarning):
            close()

    thread = threading.Thread(target=close_quietly, name="saferetry-kafka-close", daemon=True)
    thread.start()
    return thread


class SharedClient:
    """Closes a client once no thread uses it, since that would crash the process. Thread-safe."""

    def __init__(self, close: Callable[[], object]) -> None:
        self._close = close
        self._lock = threading.Lock()
        self._users = 0
        self._is_closed = False

    @contextmanager
    def using(self) -> Iterator[None]:
        """Keep the client open within the context, or raise `SafeRetryError` after `close`."""
        with self._lock:
            if self._is_closed:
                raise SafeRetryError("the Kafka client is closed, because its work has ended")
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                is_last = self._is_closed and not self._users
            if is_last:
                close_aside(self._close)

    def close(self) -> None:
        """Close the client and wait briefly for that, or leave it to its last user."""
        with self._lock:
            is_idle = not self._is_closed and not self._users
            self._is_closed = True
        if is_idle:
            close_aside(self._close).join(CLOSE_TIMEOUT)


def close_admin(admin: AdminClient) -> None:
    """Close an admin client, which has no `close` method."""
    admin.__exit__(None, None, None)
