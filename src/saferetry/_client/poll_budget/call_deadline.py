"""Chooses the deadline of a call: its timeout, an enclosing deadline, or shares of a poll."""

import math
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol, cast

from saferetry._base.deadline import Deadline, active_deadline
from saferetry._client.driver.types import AnyClient
from saferetry._client.poll_budget.poll_share import PollSettings
from saferetry._client.poll_budget.share import Share, current_poll
from saferetry.settings import Settings

_TIMEOUT_EXPLANATION = (
    "the deadline from the handler's timeout={:g} has passed. If MongoDB is healthy, raise that "
    "argument of the decorator"
)


class ClientLimits(Protocol):
    """What the poll budget reads of a client's `ClientState`."""

    settings: Settings
    socket_timeout: float
    poll_settings: PollSettings | None


def limits_of(client: AnyClient) -> ClientLimits:
    return cast("ClientLimits", client._saferetry)


def deadline_for(
    client: AnyClient, *, units: int = 1, timeout: float = math.inf, uses_settings: bool = True
) -> AbstractContextManager[None]:
    """Return the context for a call that begins now; it does nothing if no limit applies.

    Within an enclosing deadline the call takes no share. Otherwise it takes its shares from the
    started `PollBudget`, or else from the poll settings.

    Args:
        client: the client whose settings apply.
        units: the number of messages or operations, each of which gets a share.
        timeout: the handler's `timeout`, which nothing extends.
        uses_settings: whether the poll settings apply to this call.
    """
    outer = active_deadline()
    share = None
    if outer is None:
        units = max(units, 1)
        share = Share.take(current_poll.get(), units)
        if share is None and uses_settings:
            share = Share.take(limits_of(client).poll_settings, units)
    if share is None and timeout == math.inf:
        return nullcontext()
    return Deadline(timeout, _TIMEOUT_EXPLANATION.format(timeout), share=share, outer=outer)


def nested_deadline(timeout: float) -> Deadline:
    """Return the deadline of a nested call, which leaves the clean-up to the enclosing one."""
    explanation = _TIMEOUT_EXPLANATION.format(timeout)
    return Deadline(timeout, explanation, outer=active_deadline(), allows_cleanup=False)
