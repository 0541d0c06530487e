"""The librdkafka settings of a run: the user's, combined with those that saferetry needs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal, cast

from saferetry.errors import ConfigurationError

_DEFAULT_MAX_POLL_INTERVAL_MS = 300_000

OffsetReset = Literal["earliest", "latest", "error"]
_OFFSET_RESETS: dict[str, OffsetReset] = {
    "earliest": "earliest",
    "smallest": "earliest",
    "beginning": "earliest",
    "latest": "latest",
    "largest": "latest",
    "end": "latest",
    "error": "error",
}
# Other clients refuse `on_commit`, and their statistics would pile up between their rare polls.
_CONSUMER_CALLBACKS = ("on_commit", "stats_cb", "statistics.interval.ms")

# saferetry, not librdkafka, decides where a partition starts and which offsets are committed.
_CONSUMER_OVERRIDES = {
    "auto.offset.reset": "error",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
}
# With `group.protocol=consumer` (KIP-848), the broker assigns partitions, always incrementally.
_CLASSIC_PROTOCOL_OVERRIDES = {"partition.assignment.strategy": "cooperative-sticky"}
# Log errors only: a producer would warn about every setting that is meant for consumers.
_PRODUCER_DEFAULTS = {"log_level": 3}
# The delivery of a dead letter never times out.
_PRODUCER_OVERRIDES = {"message.timeout.ms": 0}


class KafkaConfig:
    """The parsed `kafka` argument of `App.run`.

    Attributes:
        app: The app's name, which is also its consumer group.
        settings: The user's librdkafka settings, with `group.id` filled in.
        uses_classic_protocol: False for the group protocol of KIP-848.
        offset_reset: `auto.offset.reset`, without its synonyms.
        max_poll_interval: `max.poll.interval.ms`, in seconds.

    Raises:
        ConfigurationError: `group.id` differs from the app's name, or `auto.offset.reset` is
            invalid.
    """

    def __init__(self, app: str, kafka: str | Mapping[str, object]) -> None:
        settings: dict[str, object]
        settings = {"bootstrap.servers": kafka} if isinstance(kafka, str) else {**kafka}
        # The binding's older way to give topic settings would win over the overrides.
        settings.update(cast("Mapping[str, object]", settings.pop("default.topic.config", {})))
        group = settings.setdefault("group.id", app)
        if group != app:
            raise ConfigurationError(
                f"the app's name is its consumer group: omit group.id, or name the app {group!r}"
            )
        reset = str(settings.get("auto.offset.reset", "earliest")).lower()
        if reset not in _OFFSET_RESETS:
            raise ConfigurationError(
                f"auto.offset.reset must be earliest, latest or error, not {reset!r}"
            )
        interval_ms = settings.get("max.poll.interval.ms", _DEFAULT_MAX_POLL_INTERVAL_MS)

        self.app = app
        self.settings = settings
        self.uses_classic_protocol = str(settings.get("group.protocol")).lower() != "consumer"
        self.offset_reset = _OFFSET_RESETS[reset]
        self.max_poll_interval = int(cast("int | str", interval_ms)) / 1000

    def for_consumer(self) -> dict[str, object]:
        """Return the settings of the group consumer."""
        settings = {**self.settings, **_CONSUMER_OVERRIDES}
        if self.uses_classic_protocol:
            settings.update(_CLASSIC_PROTOCOL_OVERRIDES)
        return settings

    def for_producer(self) -> dict[str, object]:
        """Return the settings of the dead-letter producer."""
        settings = without_consumer_callbacks(self.settings)
        return {**_PRODUCER_DEFAULTS, **settings, **_PRODUCER_OVERRIDES}


def without_consumer_callbacks(settings: Mapping[str, object]) -> dict[str, object]:
    """Return the settings for any client other than the group consumer."""
    return {name: value for name, value in settings.items() if name not in _CONSUMER_CALLBACKS}


def with_callback(
    settings: Mapping[str, object], name: str, callback: Callable[..., None]
) -> dict[str, object]:
    """Return the settings with a callback added, which runs before the user's of that name."""
    user_callback = cast("Callable[..., object] | None", settings.get(name))

    def call_both(*arguments: object) -> None:
        callback(*arguments)
        if user_callback is not None:
            user_callback(*arguments)

    return {**settings, name: call_both}
