"""The librdkafka settings of a run: the user's, combined with those that saferetry needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from saferetry.errors import ConfigurationError

_DEFAULT_MAX_POLL_INTERVAL_MS = 300_000
_RESET_TO_LATEST = ("latest", "largest", "end")  # synonyms in `auto.offset.reset`

# saferetry, not librdkafka, decides where a partition starts and which offsets are committed.
_CONSUMER_OVERRIDES = {
    "auto.offset.reset": "error",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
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
        start_at_end: Whether a partition without any known offset starts at the end of its log.
        max_poll_interval: `max.poll.interval.ms`, in seconds.

    Raises:
        ConfigurationError: `group.id` differs from the app's name.
    """

    def __init__(self, app: str, kafka: str | Mapping[str, object]) -> None:
        settings: dict[str, object]
        settings = {"bootstrap.servers": kafka} if isinstance(kafka, str) else {**kafka}
        group = settings.setdefault("group.id", app)
        if group != app:
            raise ConfigurationError(
                f"the app's name is its consumer group: omit group.id, or name the app {group!r}"
            )
        interval_ms = settings.get("max.poll.interval.ms", _DEFAULT_MAX_POLL_INTERVAL_MS)

        self.app = app
        self.settings = settings
        self.start_at_end = settings.get("auto.offset.reset") in _RESET_TO_LATEST
        self.max_poll_interval = int(cast("int | str", interval_ms)) / 1000

    def for_consumer(self) -> dict[str, object]:
        """Return the settings of the group consumer."""
        settings = {**self.settings, **_CONSUMER_OVERRIDES}
        if str(settings.get("group.protocol")).lower() != "consumer":
            settings.update(_CLASSIC_PROTOCOL_OVERRIDES)
        return settings

    def for_producer(self) -> dict[str, object]:
        """Return the settings of the dead-letter producer."""
        return {**_PRODUCER_DEFAULTS, **self.settings, **_PRODUCER_OVERRIDES}
