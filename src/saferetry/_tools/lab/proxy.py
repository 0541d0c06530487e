"""A TCP proxy that injects network faults between a client and mongod, for the demo."""

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, Self

from saferetry._tools.lab.frames import Frame, read_frame

Mode = Literal["close", "delay", "refuse_new"]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject into one command.

    Attributes:
        mode: One of the per-command modes described in `Proxy`.
        delay: The delay in seconds, for "delay".
    """

    mode: Mode
    delay: float


Script = Callable[[str, bytes], Fault | None]


class Proxy:
    """A context manager that proxies a port on 127.0.0.1 to a local mongod. Thread-safe.

    Per-command modes, which never apply to `hello`:

    - "close": the server executes the command; the reply is dropped and the connection closed.
    - "delay": the command arrives `delay` seconds late, even if the client has disconnected.

    The mode "refuse_new" lasts until `recover()`. It closes every n-th new connection (`every`), as
    some load balancers do.

    Drop a reply twice (`times=2`), or the driver's own retry hides the fault. Compressed messages
    are forwarded without being parsed.

    Attributes:
        port: The port that the proxy listens on.
        hits: The number of per-command faults injected since the proxy was last configured. A
            fault on a reply counts only if the reply has `ok: 1`.

    Example:
        with Proxy(mongod.port) as proxy:
            client = MongoClient(proxy.uri())
            proxy.arm(command="insert", times=2)
    """

    def __init__(self, target_port: int) -> None:
        """Configure a proxy for the server at `target_port`. It injects no fault until `arm`."""
        self._target_port = target_port
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._links: set[_Link] = set()
        self._configure(_no_fault)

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
        *,
        mode: Mode = "close",
        command: str | None = None,
        times: int = 1,
        every: int = 1,
        delay: float = 0.0,
    ) -> None:
        """Replace the configured fault and reset `hits`.

        Args:
            mode: The kind of fault; `Proxy` lists the modes.
            command: Match only commands with this name, e.g. "insert".
            times: How many times to inject the fault.
            every: With "refuse_new", close every n-th new connection.
            delay: The delay in seconds, for "delay".
        """
        if mode == "refuse_new":
            self._configure(_no_fault, mode, every)
            return
        fault = Fault(mode, delay)
        matches = 0

        def script(name: str, _frame: bytes) -> Fault | None:
            nonlocal matches
            if command and name != command:
                return None
            with self._lock:
                matches += 1
                return fault if matches <= times else None

        self._configure(script)

    def recover(self) -> None:
        """Stop injecting faults."""
        self._configure(_no_fault)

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
            if self._closing.is_set() or self._should_refuse(connections):
                client.close()
                continue
            link = self._new_link(client)
            with self._lock:
                self._links.add(link)
            link.thread.start()

    def _should_refuse(self, connection_number: int) -> bool:
        return self._network_mode == "refuse_new" and connection_number % self._every == 0

    def _new_link(self, client: socket.socket) -> _Link:
        return _Link(self, client, self._target_port)

    def _open_links(self) -> list[_Link]:
        with self._lock:
            return list(self._links)

    def _remove_link(self, link: _Link) -> None:
        with self._lock:
            self._links.discard(link)

    def _fault_for(self, frame: Frame) -> Fault | None:
        return None if frame.is_handshake else self._script(frame.command, frame.data)

    def _record_hit(self, _fault: Fault) -> None:
        with self._lock:
            self.hits += 1


def _no_fault(_command: str, _frame: bytes) -> Fault | None:
    return None


class _Link:
    """A client connection paired with its server connection, with a thread for each direction."""

    def __init__(self, proxy: Proxy, client: socket.socket, target_port: int) -> None:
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
            for side in (self._client, self._server):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(
                target=self._forward_replies, name="proxy-replies", daemon=True
            )
            replies.start()
            self._forward_requests()
            # Half-close: a full close could discard a request that the server has not read yet.
            with contextlib.suppress(OSError):
                self._server.shutdown(socket.SHUT_WR)
            replies.join()
        self._proxy._remove_link(self)

    def _forward_requests(self) -> None:
        with contextlib.suppress(OSError):
            while frame := read_frame(self._client):
                fault = self._proxy._fault_for(frame)
                if fault is not None and fault.mode == "delay":
                    self._proxy._record_hit(fault)
                    self._proxy._closing.wait(fault.delay)
                elif fault is not None:
                    self._reply_faults[frame.request_id] = fault
                self._server.sendall(frame.data)

    def _forward_replies(self) -> None:
        with contextlib.suppress(OSError):
            while frame := read_frame(self._server):
                fault = self._reply_faults.pop(frame.response_to, None)
                if fault is not None:
                    if frame.is_ok_reply:
                        self._proxy._record_hit(fault)
                    break
                self._client.sendall(frame.data)
        self.shutdown()
