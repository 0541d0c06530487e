"""The demo's proxy, with the further faults and ways of choosing a command that the tests need."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from saferetry._tools.lab import proxy as demo
from saferetry._tools.lab.frames import Frame, read_frame
from tests.support import faults

Mode = Literal[
    "close", "drop_reply", "cut", "delay", "delay_reply", "silent", "refuse_hello", "refuse_new"
]

_NETWORK_MODES: frozenset[Mode] = frozenset({"silent", "refuse_hello", "refuse_new"})
_FAULT_KIND = "the proxy's fault"
_OUTAGE_KIND = "the proxy's outage"


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into one command.

    Attributes:
        mode: One of the per-command modes described in `Proxy`.
        delay: The delay in seconds, for "delay" and "delay_reply".
        on_hit: Called when the fault is injected, before the client can observe it.
    """

    mode: Mode = "close"
    delay: float = 0.0
    on_hit: Callable[[], object] | None = None


Script = Callable[[str, bytes], Fault | None]


class Proxy(demo.Proxy):
    """A context manager that proxies a port on 127.0.0.1 to a local mongod. Thread-safe.

    Per-command modes, which never apply to `hello`:

    - "close": the server executes the command; the reply is dropped and the connection closed.
    - "drop_reply": as "close", but the connection stays open until the client's socket timeout.
    - "cut": the connection is closed halfway through the command, so it is never executed.
    - "delay": the command arrives `delay` seconds late, even if the client has disconnected.
    - "delay_reply": the reply arrives `delay` seconds late.

    Network-wide modes, which last until `recover()`:

    - "silent": nothing is forwarded, but connections stay open.
    - "refuse_hello": `hello` gets no reply; other commands on established connections do.
    - "refuse_new": every n-th new connection (`every`) is closed, as some load balancers do.

    The base class describes the attributes, and why a reply must be dropped twice.

    Example:
        with Proxy(mongod.port, command="insert", times=2) as proxy:
            client = MongoClient(proxy.uri())
    """

    def __init__(
        self,
        target_port: int,
        needle: bytes = b"",
        mode: Mode = "close",
        times: int = 0,
        *,
        command: str | None = None,
        skip: int = 0,
        every: int = 1,
        delay: float = 0.0,
        on_hit: Callable[[], object] | None = None,
        preamble: bytes = b"",
    ) -> None:
        """Configure a proxy for the server at `target_port`.

        `preamble` is sent first on each connection to it. See `arm` for the other arguments.
        """
        super().__init__(target_port)
        self._preamble = preamble
        self.arm(
            needle, mode, times, command=command, skip=skip, every=every, delay=delay, on_hit=on_hit
        )

    def arm(
        self,
        needle: bytes = b"",
        mode: Mode = "close",
        times: int = 1,
        *,
        command: str | None = None,
        skip: int = 0,
        every: int = 1,
        delay: float = 0.0,
        on_hit: Callable[[], object] | None = None,
    ) -> None:
        """Replace the configured fault and reset `hits`.

        Args:
            needle: Match only commands whose raw message contains these bytes.
            mode: The kind of fault; `Proxy` lists the modes.
            times: How many times to inject the fault.
            command: Match only commands with this name, e.g. "insert".
            skip: How many matching commands to let through first.
            every: After `skip`, affect only every n-th matching command. With "refuse_new", close
                every n-th new connection.
            delay: The delay in seconds, for "delay" and "delay_reply".
            on_hit: Called when the fault is injected, before the client can observe it. It can,
                for example, restart the server between a write and its retry.
        """
        if mode in _NETWORK_MODES:
            faults.expect(_OUTAGE_KIND)
            self._configure(demo._no_fault, mode, every)
            return
        fault = Fault(mode, delay, on_hit)
        matches = 0

        def script(name: str, frame: bytes) -> Fault | None:
            nonlocal matches
            if (command and name != command) or needle not in frame:
                return None
            with self._lock:
                matches += 1
                number, remainder = divmod(matches - skip, every)
            return fault if 0 < number <= times and not remainder else None

        if times:
            self.follow(script)
        else:
            self._configure(demo._no_fault)

    def follow(self, script: Script) -> None:
        """Let a callback choose the fault for each command, and reset `hits`.

        Args:
            script: Takes the command name and the raw message, and returns a fault or None. It is
                called from several threads.
        """

        def choose_and_report(name: str, frame: bytes) -> Fault | None:
            fault = script(name, frame)
            if fault is not None:
                faults.note_fired(_FAULT_KIND)
            return fault

        faults.expect(_FAULT_KIND)
        self._configure(choose_and_report)

    def recover(self) -> None:
        """Stop injecting faults, and close connections that lost messages in a network outage."""
        super().recover()
        for link in self._open_links():
            if link.has_dropped_messages:
                link.shutdown()

    def _new_link(self, client: socket.socket) -> _Link:
        return _Link(self, client, self._target_port)

    def _should_refuse(self, connection_number: int) -> bool:
        is_refused = super()._should_refuse(connection_number)
        if is_refused:
            faults.note_fired(_OUTAGE_KIND)
        return is_refused

    def _should_drop(self, request: Frame | None) -> bool:
        """Return whether the network-wide mode drops `request`. Pass None for a reply."""
        is_dropped = self._network_mode == "silent" or (
            self._network_mode == "refuse_hello" and request is not None and request.is_handshake
        )
        if is_dropped:
            faults.note_fired(_OUTAGE_KIND)
        return is_dropped

    def _record_hit(self, fault: Fault) -> None:
        super()._record_hit(fault)
        if fault.on_hit is not None:
            fault.on_hit()


class _Link(demo._Link):
    """A pair of connections that can also cut a request, and withhold or delay any message."""

    has_dropped_messages = False

    def _forward_requests(self) -> None:
        with contextlib.suppress(OSError):
            self._server.sendall(self._proxy._preamble)
            while frame := read_frame(self._client):
                if self._proxy._should_drop(frame):
                    self.has_dropped_messages = True
                    continue
                fault = self._proxy._fault_for(frame)
                data = frame.data
                if fault is not None and fault.mode == "cut":
                    self._server.sendall(data[: len(data) // 2])
                    self._proxy._record_hit(fault)
                    self.shutdown()
                    return
                if fault is not None and fault.mode == "delay":
                    self._proxy._record_hit(fault)
                    self._proxy._closing.wait(fault.delay)
                elif fault is not None:
                    self._reply_faults[frame.request_id] = fault
                self._server.sendall(data)

    def _forward_replies(self) -> None:
        with contextlib.suppress(OSError):
            while frame := read_frame(self._server):
                fault = self._reply_faults.pop(frame.response_to, None)
                if fault is not None and frame.is_ok_reply:
                    self._proxy._record_hit(fault)
                if self._proxy._should_drop(None):
                    self.has_dropped_messages = True
                elif fault is None:
                    self._client.sendall(frame.data)
                elif fault.mode == "delay_reply":
                    self._proxy._closing.wait(fault.delay)
                    self._client.sendall(frame.data)
                elif fault.mode == "close":
                    break
        self.shutdown()
