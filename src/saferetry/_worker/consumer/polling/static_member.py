"""Waiting for the broker to release the `group.instance.id` of a member that has crashed.

The classic protocol lets a restarted member replace its predecessor. Under KIP-848 the broker
refuses it until the predecessor's session has expired, and librdkafka treats that as fatal.
"""

from confluent_kafka import KafkaError

from saferetry._base import clock
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.runtime.status import StatusReporter
from saferetry.errors import SafeRetryError

# In seconds. A member is not told its session timeout, which brokers limit to 60 by default.
MAX_WAIT = 90.0

_UNRELEASED = KafkaError(KafkaError.UNRELEASED_INSTANCE_ID)


class InstanceIdTakenError(Exception):
    """Another member has this consumer's instance ID, and the client cannot be used any more."""


def is_instance_id_taken(error: KafkaError) -> bool:
    """Return whether the broker has refused a static member."""
    # A fatal error has a code of its own, and only its text names the cause.
    return error.code() == _UNRELEASED.code() or _UNRELEASED.str() in error.str()


class InstanceIdWait:
    """Tells a crashed predecessor from a running twin by the time that the refusals last."""

    def __init__(self, config: KafkaConfig, reporter: StatusReporter) -> None:
        self._reporter = reporter
        self._problem = (
            f"another member of the group {config.app!r} has the group.instance.id "
            f"{config.settings.get('group.instance.id')!r}"
        )
        self._refused_since: float | None = None

    def on_refused(self) -> None:
        """Report the wait.

        Raises:
            SafeRetryError: It has lasted for longer than a session does.
        """
        now = clock.monotonic()
        if self._refused_since is None:
            self._refused_since = now
        if now - self._refused_since > MAX_WAIT:
            raise SafeRetryError(
                f"{self._problem}, and has kept it for {MAX_WAIT:g} s: give each worker an ID of "
                "its own. If that member has crashed, start again once the group's "
                "consumer.session.timeout.ms has passed"
            )
        reason = f"{self._problem}; waiting for its session to expire, as after a crash"
        self._reporter.report("instance", reason)

    def on_joined(self) -> None:
        """End the wait, if there was one."""
        self._refused_since = None
        self._reporter.resolve("instance")
