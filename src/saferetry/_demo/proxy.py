"""A TCP proxy that injects network faults between a client and mongod."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, Self

from saferetry._demo.frames import Frame, read_frame

Mode = Literal[
    "close", "drop_reply", "cut", "delay", "delay_reply", "silent", "refuse_hello", "refuse_new"
]

_NETWORK_MODES: frozenset[Mode] = frozenset({"silent", "refuse_hello", "refuse_new"})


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


class Proxy:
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

    Drop a reply twice (`times=2`), or the driver's own retry hides the fault. Compressed messages
    are forwarded without being parsed.

    Attributes:
        port: The port that the proxy listens on.
        hits: The number of per-command faults injected since the proxy was last configured. A
            fault on a reply counts only if the reply has `ok: 1`.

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
        self._preamble = preamble
        self._target_port = target_port
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._links: set[_Link] = set()
        self.arm(
            needle, mode, times, command=command, skip=skip, every=every, delay=delay, on_hit=on_hit
        )

    def __enter__(self) -> Self:
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.port: int = self._listener.getsockname()[1]
        self._acceptor = threading.Thread(target=self._accept, name="proxy", daemon=True)
        self._acceptor.start()
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self._closing.set()
        # Connecting is the portable way to wake a blocked accept().
        socket.create_connection(("127.0.0.1", self.port)).close()
        self._acceptor.join()
        self._listener.close()
        for link in self._open_links():
            link.shutdown()
            link.thread.join(5.0)

    def uri(self, database: str = "", **options: object) -> str:
        """Return the connection string of a direct connection through the proxy.

        Args:
            database: The client's default database.
            options: Additional URI options, e.g. `socketTimeoutMS=500`.
        """
        query = "".join(f"&{name}={value}" for name, value in options.items())
        return f"mongodb://127.0.0.1:{self.port}/{database}?directConnection=true{query}"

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
            self._configure(_no_fault, mode, every)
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

        self._configure(script)

    def follow(self, script: Script) -> None:
        """Let a callback choose the fault for each command, and reset `hits`.

        Args:
            script: Takes the command name and the raw message, and returns a fault or None. It is
                called from several threads.
        """
        self._configure(script)

    def recover(self) -> None:
        """Stop injecting faults, and close connections that lost messages in a network outage."""
        self._configure(_no_fault)
        for link in self._open_links():
            if link.has_dropped_messages:
                link.shutdown()

    def _configure(self, script: Script, network_mode: Mode | None = None, every: int = 1) -> None:
        with self._lock:
            self.hits = 0
            self._script = script
            self._network_mode = network_mode
            self._every = every

    def _accept(self) -> None:
        connections = 0
        while not self._closing.is_set():
            client, _ = self._listener.accept()
            connections += 1
            is_refused = self._network_mode == "refuse_new" and connections % self._every == 0
            if self._closing.is_set() or is_refused:
                client.close()
                continue
            link = _Link(self, client, self._target_port)
            with self._lock:
                self._links.add(link)
            link.thread.start()

    def _open_links(self) -> list[_Link]:
        with self._lock:
            return list(self._links)

    def _remove_link(self, link: _Link) -> None:
        with self._lock:
            self._links.discard(link)

    def _fault_for(self, frame: Frame) -> Fault | None:
        return None if frame.is_handshake else self._script(frame.command, frame.data)

    def _should_drop(self, request: Frame | None) -> bool:
        """Return whether the network-wide mode drops `request`. Pass None for a reply."""
        return self._network_mode == "silent" or (
            self._network_mode == "refuse_hello" and request is not None and request.is_handshake
        )

    def _record_hit(self, fault: Fault) -> None:
        with self._lock:
            self.hits += 1
        if fault.on_hit is not None:
            fault.on_hit()


def _no_fault(_command: str, _frame: bytes) -> Fault | None:
    return None


class _Link:
    """A client connection paired with its server connection, with a thread for each direction."""

    def __init__(self, proxy: Proxy, client: socket.socket, target_port: int) -> None:
        self.has_dropped_messages = False
        self.thread = threading.Thread(target=self._run, name="proxy-link", daemon=True)
        self._proxy = proxy
        self._client = client
        self._server = socket.socket()
        self._target = ("127.0.0.1", target_port)
        # Keyed by request ID. Needs no lock: a fault is added before its request is forwarded, so
        # before the other thread can see the reply.
        self._reply_faults: dict[int, Fault] = {}

    def shutdown(self) -> None:
        """Shut down both sockets, which stops the forwarding threads. Thread-safe, idempotent."""
        for side in (self._client, self._server):
            with contextlib.suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        # If the server is down, the client just sees its connection close.
        with self._client, self._server, contextlib.suppress(OSError):
            self._server.connect(self._target)
            self._server.sendall(self._proxy._preamble)
            for side in (self._client, self._server):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(
                target=self._forward_replies, name="proxy-replies", daemon=True
            )
            replies.start()
            self._forward_requests()
            replies.join()
        self._proxy._remove_link(self)

    def _forward_requests(self) -> None:
        with contextlib.suppress(OSError):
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
        # Half-close: a full close could discard a request that the server has not read yet.
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_WR)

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
