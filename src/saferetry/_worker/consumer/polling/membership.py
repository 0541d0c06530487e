"""Following the group membership, which librdkafka reveals only in its statistics."""

import json
from collections.abc import Callable, Mapping
from typing import cast

from saferetry._base import clock
from saferetry._worker.kafka.clients import call_users_callback, with_callback
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.errors import LastError
from saferetry._worker.runtime.status import StatusReporter

_INTERVAL_SETTING = "statistics.interval.ms"
_INTERVAL_MS = 1_000
_GROUP_FIELD = '"cgrp":'
_REBALANCE_GRACE = 30.0  # seconds for which a rebalance is routine
_SPARE_AFTER = 6.0  # seconds; longer than the default heartbeat interval of KIP-848


class Membership:
    """Knows whether the consumer is a settled member of its group. For the polling thread."""

    def __init__(self, config: KafkaConfig, reporter: StatusReporter) -> None:
        self._config = config
        self._last_error = LastError()
        self._reporter = reporter
        self._has_assignment = False
        self._state: tuple[str, str] | None = None
        self._state_since = clock.monotonic()
        self._user_callback = cast("Callable[[str], None] | None", config.settings.get("stats_cb"))
        self._user_interval_ms = int(cast("int | str", config.settings.get(_INTERVAL_SETTING, 0)))
        self._interval_ms = min(self._user_interval_ms or _INTERVAL_MS, _INTERVAL_MS)
        self._unreported_ms = 0

    @property
    def settings(self) -> Mapping[str, object]:
        """The consumer settings that deliver the statistics and the errors."""
        on_error = with_callback(self._config.settings, "error_cb", self._last_error)["error_cb"]
        return {
            _INTERVAL_SETTING: self._interval_ms,
            "stats_cb": self._on_statistics,
            "error_cb": on_error,
        }

    @property
    def is_settled(self) -> bool:
        """Whether the consumer has its assignment, which may be empty, and is not rebalancing."""
        if not self._config.uses_classic_protocol and self._state == ("up", "init"):
            # librdkafka reports no empty assignment under KIP-848: a spare member stays in "init".
            return clock.monotonic() - self._state_since > _SPARE_AFTER
        return self._has_assignment and self._state in (None, ("up", "steady"))

    def on_assigned(self) -> None:
        """Note the end of a rebalance, ahead of the next statistics."""
        self._has_assignment = True
        self._last_error.remark = ""
        self._state = None

    def report(self, *, is_reachable: bool) -> None:
        """Report a long rebalance, unless an outage explains it: no restart would help then."""
        if self.is_settled or not is_reachable:
            self._reporter.resolve("group")
            return
        coordinator, join_state = self._state or ("unknown", "unknown")
        self._reporter.report(
            "group",
            f"the rebalance of the group {self._config.app!r} has not ended "
            f"(coordinator: {coordinator}, join state: {join_state}){self._last_error.remark}",
            grace=_REBALANCE_GRACE,
            # A cooperative rebalance has two rounds, and each may wait this long for a member.
            fatal_after=2 * self._config.max_poll_interval,
        )

    def _on_statistics(self, statistics: str) -> None:
        # Only the group's part is parsed, since each partition adds a kilobyte before it.
        _, found, rest = statistics.rpartition(_GROUP_FIELD)
        if found:
            group, _ = json.JSONDecoder().raw_decode(rest.lstrip())
            state = (group["state"], group["join_state"])
            if state != self._state:
                self._state = state
                self._state_since = clock.monotonic()

        self._unreported_ms += self._interval_ms
        if self._user_callback is not None and 0 < self._user_interval_ms <= self._unreported_ms:
            self._unreported_ms -= self._user_interval_ms
            call_users_callback("stats_cb", self._user_callback, statistics)
