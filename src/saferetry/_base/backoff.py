"""Every wait between a failure and the next attempt.

Read a schedule through the module, as in `backoff.OPERATION`, so that a test can replace it.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tenacity.wait import wait_base


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """Exponential backoff with jitter, as tenacity computes it. All times are in seconds.

    Attributes:
        multiplier: the upper bound of the first wait. It doubles with each attempt.
        max: the largest upper bound.
        jitter: the fraction of that bound which is random; 1 is full jitter.
        fixed: what is added to every wait.
    """

    multiplier: float = 0.0
    max: float = 0.0
    jitter: float = 1.0
    fixed: float = 0.0

    @property
    def strategy(self) -> wait_base:
        """The `wait` argument of `tenacity.Retrying`."""
        import tenacity  # noqa: PLC0415 - not needed until the first failure

        certain = 1 - self.jitter
        return tenacity.wait_combine(
            tenacity.wait_fixed(self.fixed),
            tenacity.wait_exponential(certain * self.multiplier, certain * self.max),
            tenacity.wait_random_exponential(self.jitter * self.multiplier, self.jitter * self.max),
        )

    def after(self, attempt: int = 1) -> float:
        """Return the wait after the failure of this attempt, counted from 1."""
        import tenacity  # noqa: PLC0415

        state = tenacity.RetryCallState(tenacity.Retrying(), fn=None, args=(), kwargs={})
        state.attempt_number = attempt
        return self.strategy(state)

    def stretched_by(self, seconds: float) -> Backoff:
        """Return the schedule for attempts that each lose this long, so that they spread out."""
        return Backoff(
            multiplier=self.multiplier + seconds,
            max=max(self.max, seconds),
            jitter=self.jitter,
            fixed=self.fixed,
        )


# The client.
OPERATION = Backoff(multiplier=0.1, max=1.0)  # a resend outside a transaction
SERVER_SELECTION = Backoff(fixed=0.01)  # just before a deadline, the driver itself does not wait
PACED_CALL = Backoff(multiplier=0.14, max=0.14)  # for each call that is failing in the same way

# A handler's transaction.
TRANSACTION = Backoff(multiplier=0.001, max=0.5)  # a replay, a commit, or a rerun of the handler
WRITE_CONFLICT = Backoff(multiplier=0.001, max=1.0)  # by the first call in a queue
LONG_CONFLICT = Backoff(multiplier=0.04, max=0.04, fixed=0.14)  # the most once it has waited long
OVERLOAD = Backoff(multiplier=0.1, max=1.0)  # a replay after load shedding or a rejected login
RELEASE = Backoff(multiplier=0.001, max=0.1)  # an abort that has not arrived
LATE_RELEASE = Backoff(multiplier=2.0, max=30.0, jitter=0.5)  # of what that has left open
NESTED_CALL = Backoff(multiplier=0.001, max=0.05)  # behind another task of the same handler

# The consumer.
PARTITION = Backoff(multiplier=1.0, max=30.0, fixed=0.5)  # its next message cannot be processed
OFFSET_LOOKUP = Backoff(fixed=0.5)  # of an assigned partition, or by a command
LAST_COMMIT = Backoff(fixed=0.05)  # of the offsets, before leaving the group
INSTANCE_ID = Backoff(fixed=2.0)  # a static member's predecessor still has its session
STARTUP = Backoff(multiplier=1.0, max=1.0)  # MongoDB or Kafka is unavailable

# The outbox.
AFTER_COMMIT_CALL = Backoff(multiplier=1.0, max=300.0, jitter=0.5)
CALL_QUEUE = Backoff(fixed=1.0)  # the pending calls cannot be read
RELAY = Backoff(fixed=2.0)  # longer than a standby's poll, so that a healthy relay gets the lease
UNAUTHORIZED_RELAY = Backoff(fixed=60.0)  # of an app that is not known to publish
NEW_TOPIC = Backoff(fixed=0.2)  # the broker may be creating it
BLOCKED_TOPIC = Backoff(fixed=5.0)
PRODUCER_REQUEST = Backoff(fixed=0.1)
