"""Shares the time between two polls of a Kafka consumer among the messages of one poll."""

import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence, Sized
from typing import Any, Literal, Self

from pymongo.common import SERVER_SELECTION_TIMEOUT

from saferetry._base import clock as process_clock
from saferetry._base.deadline import Deadline, active_deadline
from saferetry._base.public import exported_from
from saferetry._base.validation import is_positive_int, require
from saferetry._client.driver.own_client import require_own_client
from saferetry._client.driver.types import AnyClient
from saferetry._client.poll_budget.call_deadline import limits_of
from saferetry._client.poll_budget.observed_poll import CurrentPoll
from saferetry._client.poll_budget.share import (
    DEFAULT_POLL_INTERVAL_MS,
    Share,
    ShareSource,
    current_poll,
)
from saferetry.errors import ConfigurationError
from saferetry.settings import Settings

Library = Literal["confluent-kafka", "kafka-python", "aiokafka"]
Clock = Callable[[], float]
Records = int | Sequence[object] | Mapping[Any, Sized]

_DEFAULT_RECORDS = {"confluent-kafka": 1, "kafka-python": 500}  # aiokafka has no limit
_ASSUMED_SOCKET_TIMEOUT = 20.0  # seconds, for a client that has none
_MAX_EXECUTIONS = 4
_BLOCK_EXPLANATION = (
    "the deadline of the `with Budget(...)` block has passed. If MongoDB is healthy, give the "
    "Budget more seconds"
)

_log = logging.getLogger("saferetry")


def _clock_for(given: Clock) -> Clock:
    """Return the given clock, or saferetry's own in place of the documented default."""
    return process_clock.monotonic if given is time.monotonic else given


@exported_from("saferetry.kafka")
class Budget:
    """One message's time. In a `with` block, all MongoDB operations and handlers share it.

    Args:
        seconds: the time from now.
        clock: a monotonic clock in seconds.
    """

    def __init__(self, seconds: float, *, clock: Clock = time.monotonic) -> None:
        clock = _clock_for(clock)
        self._clock = clock
        self._expires = clock() + seconds
        self._deadline: Deadline | None = None
        self._source: ShareSource | None = None  # if it is a share of a poll
        self._share: Share | None = None  # during the block

    def __repr__(self) -> str:
        return f"<{type(self).__name__} with {self.remaining():.1f} s left>"

    def remaining(self) -> float:
        """Return the seconds that are left, never negative."""
        share = self._share
        # A bulk write may have extended the share, or `retry_on` may have shortened it.
        if share is not None and (share.units > 1 or not share.uses_reserve):
            return max(0.0, share.taken + share.seconds - process_clock.monotonic())
        return max(0.0, self._expires - self._clock())

    def at_most(self, seconds: float) -> Budget:
        """Return a budget that ends with this one, or in this many seconds if that is sooner."""
        return Budget(min(seconds, self.remaining()), clock=self._clock)

    def within(self, outer: Budget | None) -> Budget:
        """Return a budget that ends when the first of the two does."""
        return self if outer is None else self.at_most(outer.remaining())

    def __enter__(self) -> Self:
        require(self._deadline is None, "this Budget is in use: take one for each `with` block")
        seconds = self.remaining()
        if self._source is not None:
            units = 1 if self._share is None else self._share.units
            self._share = Share(self._source, units, process_clock.monotonic(), seconds)
            seconds = math.inf
        self._deadline = Deadline(
            seconds, _BLOCK_EXPLANATION, share=self._share, outer=active_deadline()
        )
        self._deadline.__enter__()
        return self

    def __exit__(self, kind: object, exc: BaseException | None, traceback: object) -> None:
        if self._deadline is not None:
            self._deadline.__exit__(kind, exc, traceback)
            self._deadline = None


@exported_from("saferetry.kafka")
class PollBudget:
    """Ends the MongoDB work for one poll's messages before the next poll is due. Thread-safe.

    After `start`, each decorated call in that thread or task counts as one message, and so does
    each operation outside a handler. A batch counts as its messages, and a bulk write as its
    operations. `with budget():` makes a whole block count as one message, in any thread.

    A call may use what is left of 90% of the interval, except for up to half an even share for each
    later message. One call can therefore wait for an election, however many messages the poll has.

    Args:
        max_poll_interval_ms: the consumer's `max.poll.interval.ms`; by default from the settings.
        max_poll_records: how many messages a poll can return; by default from the settings.
        client: the client whose settings and timeouts apply.
        settings: by default the client's, or else those of the environment.
        clock: a monotonic clock in seconds.

    Attributes:
        executions: how many attempts, from 1 to 4, fit into a share if each uses up all the
            client's timeouts. It is informational: only time limits the retries.

    Raises:
        ConfigurationError: the interval or the number of messages is missing or invalid.

    Example:
        budget = PollBudget(300_000, 100)
        messages = consumer.consume(100, timeout=1)
        budget.start(messages)
    """

    def __init__(
        self,
        max_poll_interval_ms: int | None = None,
        max_poll_records: int | None = None,
        *,
        client: AnyClient | None = None,
        settings: Settings | None = None,
        clock: Clock = time.monotonic,
    ) -> None:
        clock = _clock_for(clock)
        settings = _settings_of(client, settings)
        seconds = _required("max_poll_interval_ms", max_poll_interval_ms, settings) / 1000
        records = _required("max_poll_records", max_poll_records, settings)
        slowest_attempt = _slowest_attempt(client, settings)
        self._poll = CurrentPoll(seconds, records, slowest_attempt, clock)
        attempts = int(self._poll.seconds_for(1) / slowest_attempt)
        self.executions = max(1, min(attempts, _MAX_EXECUTIONS))
        self._clock = clock

    def __repr__(self) -> str:
        return (
            f"{type(self).__name__}(max_poll_interval_ms={round(self._poll.interval * 1000)}, "
            f"max_poll_records={self._poll.records})"
        )

    @classmethod
    def from_config(
        cls,
        config: Mapping[str, Any],
        *,
        library: Library | None = None,
        max_poll_records: int | None = None,
        client: AnyClient | None = None,
        settings: Settings | None = None,
    ) -> Self:
        """Return the budget for a consumer's configuration, and warn if it commits automatically.

        Args:
            config: the consumer's options. Missing ones come from the settings, or else from the
                library's defaults.
            library: whose options they are. Dotted names imply confluent-kafka.
            max_poll_records: the argument of `consume` or `getmany`.
            client: as in the constructor.
            settings: as in the constructor.

        Raises:
            ConfigurationError: a value is missing or invalid.
        """
        settings = _settings_of(client, settings)
        options = {name.replace(".", "_"): value for name, value in config.items()}
        _check_auto_commit(options)
        if library is None and any("." in name for name in config):
            library = "confluent-kafka"
        interval = _configured("max_poll_interval_ms", options, settings)
        records = (
            max_poll_records
            or _configured("max_poll_records", options, settings)
            or _DEFAULT_RECORDS.get(library or "")
        )
        return cls(interval or DEFAULT_POLL_INTERVAL_MS, records, client=client, settings=settings)

    def start(self, records: Records | None = None) -> None:
        """Begin a new interval in this thread or task. Call it whenever a poll has returned.

        Args:
            records: the number of messages, their list, or a mapping of partitions to lists. By
                default `max_poll_records`.

        Raises:
            ConfigurationError: `records` is anything else.
        """
        self._poll.start(self._poll.records if records is None else _count(records))
        current_poll.set(self._poll)

    def stop(self) -> None:
        """Stop limiting calls until the next `start`, for code that runs after the loop."""
        self._poll.stop()

    def __call__(self) -> Budget:
        """Take the next message's time.

        Raises:
            ConfigurationError: the budget is not started.
        """
        budget = Budget(self._poll.take_for_block(), clock=self._clock)
        budget._source = self._poll
        return budget


def _settings_of(client: AnyClient | None, settings: Settings | None) -> Settings:
    if client is not None:
        require_own_client(client, "PollBudget")
    if settings is not None:
        return settings
    return Settings() if client is None else limits_of(client).settings


def _required(name: str, given: int | None, settings: Settings) -> int:
    value: int = getattr(settings, name) if given is None else given
    require(
        given is not None or value,
        f"PollBudget: {name} is not known: pass it, or set SAFERETRY_{name.upper()}",
    )
    require(is_positive_int(value), f"PollBudget: {name} must be a positive integer, not {value!r}")
    return value


def _configured(name: str, options: Mapping[str, Any], settings: Settings) -> int:
    value = options.get(name) or getattr(settings, name)
    try:
        return int(value)
    except TypeError, ValueError:
        raise ConfigurationError(
            f"PollBudget: the consumer's {name} must be a whole number, not {value!r}"
        ) from None


def _count(records: Records) -> int:
    if isinstance(records, Mapping):
        return sum(map(len, records.values()))
    if isinstance(records, list | tuple):
        return len(records)
    if type(records) is int and records >= 0:
        return records
    raise ConfigurationError(
        "PollBudget.start() takes the number of polled messages, or their list or mapping, not "
        f"this {type(records).__name__}"
    )


def _slowest_attempt(client: AnyClient | None, settings: Settings) -> float:
    """Return the seconds for a server selection and the driver's two sends, if all time out."""
    selection: float = SERVER_SELECTION_TIMEOUT
    socket_timeout = settings.socket_timeout_ms / 1000
    if client is not None and limits_of(client).socket_timeout:
        selection = client.options.server_selection_timeout
        socket_timeout = limits_of(client).socket_timeout
    return selection + 2 * (socket_timeout or _ASSUMED_SOCKET_TIMEOUT)


def _check_auto_commit(options: Mapping[str, Any]) -> None:
    """Warn of a consumer that commits automatically."""
    switches = ("enable_auto_commit", "enable_auto_offset_store")
    if not any(str(options.get(name, True)).lower() in ("false", "0") for name in switches):
        _log.warning(
            "this consumer commits offsets automatically, so a message whose call fails may be "
            "lost. Set enable.auto.commit to false, and commit after the handler has returned"
        )
