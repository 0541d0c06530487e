"""The faults. Each of `FAULTS` ends within saferetry's default budgets.

A fault is a function that says what happens to one send of a cell's statement or commit. The proxy
injects errors too, because a server has only one `failCommand` and the cells run side by side.
"""

from dataclasses import dataclass
from itertools import pairwise

OUTAGE = 5.0  # the seconds of an election or a slow command
# A burst of errors lasts until the client has paused for this many seconds in all, which takes the
# backoff 10 to 40 sends. Short gaps do not count, or a busy machine would hide a missing backoff.
BURST = 1.5
SHORTEST_PAUSE = 0.1
MOST_SENDS = 60

TRANSIENT = {"code": 262, "errmsg": "ExceededTimeLimit"}
STOPPED = {"code": 50, "errmsg": "MaxTimeMSExpired"}
OVERLOADED = {
    "code": 462,
    "errmsg": "IngressRequestRateLimitExceeded",
    "errorLabels": ["SystemOverloadedError", "RetryableError", "NoWritesPerformed"],
}


@dataclass(frozen=True)
class Send:
    """A command on its way to the server.

    Attributes:
        command: Its body.
        times: When the cell has sent a command of this name, including now.
        is_first: Whether it is the cell's first send of any name.
    """

    command: dict
    times: list
    is_first: bool

    @property
    def number(self):
        return len(self.times)

    @property
    def is_statement_of_transaction(self):
        return "autocommit" in self.command and "commitTransaction" not in self.command

    @property
    def labels(self):
        """The labels that the server gives a transient error of this command."""
        if self.is_statement_of_transaction:
            return ["TransientTransactionError"]
        return ["RetryableWriteError"] if "txnNumber" in self.command else []


@dataclass(frozen=True)
class Effect:
    """What the proxy does to a send.

    Attributes:
        error: The error with which it answers, instead of forwarding the command.
        added: The fields that it adds to the server's reply.
        delay: The seconds for which it holds the reply back.
        loses_reply: Whether it closes the connection instead of replying.
        goes_down: Whether it closes all connections, and refuses new ones until `recover`.
    """

    error: dict | None = None
    added: dict | None = None
    delay: float = 0.0
    loses_reply: bool = False
    goes_down: bool = False


def lost_reply(send):
    return Effect(loses_reply=True) if send.number == 1 else None


def lost_replies(send):
    return Effect(loses_reply=True) if send.number <= 3 else None


def write_concern_errors(send):
    if send.number > 2 or send.is_statement_of_transaction:
        return None
    return Effect(added={"writeConcernError": TRANSIENT, "errorLabels": send.labels})


def burst_of_errors(send):
    gaps = [later - earlier for earlier, later in pairwise(send.times)]
    is_over = send.number > 3 and sum(gap for gap in gaps if gap > SHORTEST_PAUSE) > BURST
    if is_over or send.number > MOST_SENDS:
        return None
    return Effect(error={**TRANSIENT, "errorLabels": send.labels})


def overload(send):
    return Effect(error=OVERLOADED) if send.number <= 2 else None


def lost_reply_then_overload(send):
    return lost_reply(send) or (Effect(error=OVERLOADED) if send.number <= 4 else None)


def slow_command(send):
    if not send.is_first:
        return None
    limit = send.command.get("maxTimeMS", 0) / 1000
    return Effect(error=STOPPED, delay=limit) if 0 < limit < OUTAGE else Effect(delay=OUTAGE)


def election(send):
    """The primary vanishes with the command in flight. `cells.py` then holds a real election."""
    return Effect(goes_down=True) if send.is_first else None


def no_server(send):
    """The proxy refuses all connections from the start. This fault alone never ends."""
    raise AssertionError(f"{send} has passed a proxy that is down")


FAULTS = [
    lost_reply,
    lost_replies,
    write_concern_errors,
    burst_of_errors,
    overload,
    lost_reply_then_overload,
    slow_command,
    election,
]
