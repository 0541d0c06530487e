"""Fault injection for users' tests: lost replies."""
# ruff: noqa: S101 - this helper exists to assert

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from pymongo.errors import AutoReconnect

from saferetry._driver.hooks import intercept_replies
from saferetry._driver.operation import WRITE_COMMANDS
from saferetry._driver.types import AnyClient, Document


@contextmanager
def lose_reply(client: AnyClient, times: int = 2) -> Iterator[None]:
    """Drop the replies to a client's next writes: they take effect, but it sees a network error.

    This affects commits, and writes outside transactions. It works with PyMongo's own clients
    too, needs a real server, and takes about half a second for each reply. PyMongo retries once by
    itself, so a single lost reply shows little.

    Raises:
        AssertionError: the block sent no such write.

    Example:
        with lose_reply(client):
            refund("order-1", amount=5)
    """
    lost = 0

    def drop_reply(command: Document) -> None:
        nonlocal lost
        names = ("commitTransaction",) if "autocommit" in command else WRITE_COMMANDS
        if lost < times and next(iter(command)) in names:
            lost += 1
            raise AutoReconnect("connection closed: a test has dropped the reply")

    with intercept_replies(client, drop_reply):
        yield
    assert lost, "no reply was lost: this client sent no write to a server"
