"""The network between some of the clients and the servers. Replication does not pass through it."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import random
import time
from asyncio import StreamReader, StreamWriter
from collections.abc import Iterator, Mapping
from functools import partial
from multiprocessing.managers import BaseManager

from tests.suites.campaign.awaiting import LoopThread
from tests.suites.campaign.network import read_message
from tests.support.process import exit_with_parent

_LOST_REPLY_SHARE = 0.02
_LOST_SLOW_REPLY_SHARE = 0.7  # as when a load balancer drops a connection that seems idle
_SLOW = 1.5  # seconds
_MAX_RETRANSMISSION_DELAY = 1.5  # seconds after the end of a black hole
_WRITE_MARKER = b"txnNumber\0"  # in retryable writes and in all commands of a transaction


class _Link:
    """A connection, with the time at which its current command was sent if that is a write."""

    write_sent: float | None = None

    def loses_reply(self, rng: random.Random) -> bool:
        if self.write_sent is None:
            return False
        is_slow = time.monotonic() - self.write_sent > _SLOW
        return rng.random() < (_LOST_SLOW_REPLY_SHARE if is_slow else _LOST_REPLY_SHARE)


class Relay:
    """Forwards ports to the servers, loses some replies, and has black holes.

    A write that is sent into a black hole arrives some time after its end, even if the client has
    closed the connection, as when the kernel retransmits it. It can thus arrive after its resend.

    Args:
        ports: For each server's port on 127.0.0.1, the port that is to lead there.
        seed: Determines the sequence of losses and delays.
    """

    def __init__(self, ports: Mapping[int, int], seed: int) -> None:
        self._rng = random.Random(f"{seed}/relay")
        self._ports = ports
        self._late_copies: list[bytes] = []
        self._lost_replies = 0
        self._hole_ends = 0.0
        # asyncio drops its own reference to a task once the client has disconnected.
        self._tasks: set[asyncio.Task] = set()
        loop = LoopThread().__enter__()  # it ends with the process
        for target, port in ports.items():
            loop.run(asyncio.start_server(partial(self._serve, target), "127.0.0.1", port))

    def take_faults(self) -> tuple[list[bytes], int]:
        """Return the faults since the last call.

        Returns:
            The commands that arrived after their clients had stopped waiting, and the number of
            lost replies.
        """
        faults = self._late_copies, self._lost_replies
        self._late_copies, self._lost_replies = [], 0
        return faults

    def open_black_hole(self, seconds: float) -> None:
        """Hold back the writes that are sent within this time from now."""
        self._hole_ends = time.monotonic() + seconds

    def wait_until_delivered(self) -> None:
        """Wait until the last write of the latest black hole has been forwarded."""
        time.sleep(max(0, self._hole_ends + _MAX_RETRANSMISSION_DELAY - time.monotonic()))

    async def _serve(self, target: int, requests: StreamReader, client: StreamWriter) -> None:
        self._tasks.add(task := asyncio.current_task())
        task.add_done_callback(self._tasks.discard)
        with contextlib.closing(client), contextlib.suppress(OSError, asyncio.CancelledError):
            replies, server = await asyncio.open_connection("127.0.0.1", target)
            link = _Link()
            with contextlib.closing(server):
                await asyncio.gather(
                    self._forward_requests(requests, server, link),
                    self._forward_replies(replies, client, link),
                )

    async def _forward_requests(
        self, requests: StreamReader, server: StreamWriter, link: _Link
    ) -> None:
        while message := await read_message(requests):
            link.write_sent = None
            if _WRITE_MARKER in message:
                if (remaining := self._hole_ends - time.monotonic()) > 0:
                    delay = self._rng.uniform(0, _MAX_RETRANSMISSION_DELAY)
                    await asyncio.sleep(remaining + delay)
                    if requests.at_eof():
                        self._late_copies.append(message)
                else:
                    link.write_sent = time.monotonic()
            server.write(message)
        # A full close could discard a request that the server has not read yet.
        server.write_eof()

    async def _forward_replies(
        self, replies: StreamReader, client: StreamWriter, link: _Link
    ) -> None:
        with contextlib.closing(client):
            while message := await read_message(replies):
                if link.loses_reply(self._rng):
                    self._lost_replies += 1
                    return
                client.write(self._with_own_addresses(message))

    def _with_own_addresses(self, reply: bytes) -> bytes:
        """Keep clients from discovering the way around the relay. All ports have five digits."""
        if b"setName\0" in reply:
            for target, port in self._ports.items():
                reply = reply.replace(b"127.0.0.1:%d" % target, b"127.0.0.1:%d" % port)
        return reply


class _RelayManager(BaseManager):
    """Runs a `Relay` in another process."""


_RelayManager.register("Relay", Relay)


@contextlib.contextmanager
def running_relay(ports: Mapping[int, int], seed: int) -> Iterator[Relay]:
    """Run a relay in its own process, where it does not wait for the cases' threads."""
    manager = _RelayManager(ctx=multiprocessing.get_context("spawn"))
    manager.start(_detach)
    with manager:
        yield manager.Relay(ports, seed)


def _detach() -> None:
    """Like the servers, ignore Ctrl-C, but exit when the campaign's process does."""
    os.setsid()
    exit_with_parent()
