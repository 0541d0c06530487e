"""A network between a client and mongod that loses replies, cuts messages and falls silent on demand."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import Literal, Self

from saferetry._demo.frames import Frame, read_frame

Mode = Literal[
    "close", "drop_reply", "cut", "delay", "delay_reply", "silent", "refuse_hello", "refuse_new"
]

_WHOLE_NETWORK: frozenset[Mode] = frozenset({"silent", "refuse_hello", "refuse_new"})


@dataclass(frozen=True, slots=True)
class Strike:
    """What befalls one command; see `Proxy`."""

    mode: Mode = "close"
    delay: float = 0.0  # seconds
    on_hit: Callable[[], object] | None = None


Script = Callable[[str, bytes], Strike | None]


class Proxy:
    """A proxy on 127.0.0.1, before the mongod at `target_port`, while the context is open. Thread-safe.

    Modes that are applied to commands, never to a hello:

    - "close": the command is executed, its reply is thrown away, the connection is closed: a lost reply.
    - "drop_reply": the same, but the connection stays open, so that the client's socket timeout strikes.
    - "cut": the server gets the first half of the command, then the connection is closed: never executed.
    - "delay": the command reaches the server `delay` seconds late, even if the client has left meanwhile.
    - "delay_reply": the reply reaches the client `delay` seconds late.

    Modes of the whole network, until `recover()`:

    - "silent": nothing is forwarded, connections stay open.
    - "refuse_hello": no hello is answered; other commands on old connections are.
    - "refuse_new": each n-th new connection (`every`) is closed at once, as some load balancers do.

    A lost reply must be lost twice (`times=2`), or the driver's own second try hides it. Connections that compress are
    forwarded but not understood.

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
    ) -> None:
        """Describe the proxy; the arguments after the port are those of `arm`."""
        self._target_port = target_port
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._links: set[_Link] = set()
        self._connections = 0
        self.arm(
            needle, mode, times, command=command, skip=skip, every=every, delay=delay, on_hit=on_hit
        )

    def __enter__(self) -> Self:
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.port: int = self._listener.getsockname()[1]
        self._acceptor = threading.Thread(target=self._accept, name="proxy", daemon=True)
        self._acceptor.start()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._closing.set()
        socket.create_connection(
            ("127.0.0.1", self.port)
        ).close()  # wakes accept() on every platform
        self._acceptor.join()
        self._listener.close()
        for link in self._open_links():
            link.shut()
            link.thread.join(5.0)

    def uri(self, database: str = "", **options: object) -> str:
        """Return the connection string of a direct connection through the proxy.

        Args:
            database: the client's default one.
            options: more URI options, e.g. `socketTimeoutMS=500`.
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
        """Replace the fault and set `hits` to 0.

        Args:
            needle: bytes that must stand somewhere in the command (names, values, BSON).
            mode: see the class.
            times: how many matching commands are hit.
            command: the command's name, e.g. "insert".
            skip: matching commands that pass before the first one that does not.
            every: after those only each n-th is hit; with "refuse_new" each n-th new connection.
            delay: seconds, for "delay" and "delay_reply".
            on_hit: called when it takes place (the reply has come in, say) and before the client hears of it: to kill
                and restart the server in between.
        """
        if mode in _WHOLE_NETWORK:
            self._set(_nothing, mode, every)
            return
        strike = Strike(mode, delay, on_hit)
        seen = 0

        def script(name: str, frame: bytes) -> Strike | None:
            nonlocal seen
            if (command and name != command) or needle not in frame:
                return None
            with self._lock:
                seen += 1
                number, left_over = divmod(seen - skip, every)
            return strike if 0 < number <= times and not left_over else None

        self._set(script)

    def follow(self, script: Script) -> None:
        """Ask `script` about each command instead, and set `hits` to 0.

        Args:
            script: gets a command's name and its bytes, returns what befalls it or None; called in several threads.
        """
        self._set(script)

    def recover(self) -> None:
        """Forward everything again; connections that swallowed something are closed."""
        self._set(_nothing)
        for link in self._open_links():
            if link.swallowed:
                link.shut()

    def _set(self, script: Script, network: Mode | None = None, every: int = 1) -> None:
        with self._lock:
            self.hits = 0  # faults that took place; a lost reply counts if it said ok: 1
            self._script, self._network, self._every = script, network, every

    def _accept(self) -> None:
        connections = 0
        while not self._closing.is_set():
            client, _ = self._listener.accept()
            connections += 1
            if self._closing.is_set() or (
                self._network == "refuse_new" and connections % self._every == 0
            ):
                client.close()
                continue
            link = _Link(self, client, self._target_port)
            with self._lock:
                self._links.add(link)
            link.thread.start()

    def _open_links(self) -> list[_Link]:
        with self._lock:
            return list(self._links)

    def _forget(self, link: _Link) -> None:
        with self._lock:
            self._links.discard(link)

    def _strike_for(self, frame: Frame) -> Strike | None:
        return None if frame.is_handshake else self._script(frame.command, frame.data)

    def _swallows(self, request: Frame | None) -> bool:
        """Tell whether this request (None: any reply) vanishes at present."""
        return self._network == "silent" or (
            self._network == "refuse_hello" and request is not None and request.is_handshake
        )

    def _took_place(self, strike: Strike) -> None:
        with self._lock:
            self.hits += 1
        if strike.on_hit is not None:
            strike.on_hit()


def _nothing(_command: str, _frame: bytes) -> Strike | None:
    return None


class _Link:
    """A client's connection and the one to the server that belongs to it."""

    def __init__(self, proxy: Proxy, client: socket.socket, target_port: int) -> None:
        self.swallowed = False
        self.thread = threading.Thread(target=self._run, name="proxy-link", daemon=True)
        self._proxy = proxy
        self._client = client
        self._server = socket.socket()
        self._target = ("127.0.0.1", target_port)
        self._awaited: dict[
            int, Strike
        ] = {}  # by request id; one thread adds before the other can see the reply

    def shut(self) -> None:
        """Make both threads of this link end; safe from any thread and more than once."""
        for side in (self._client, self._server):
            with contextlib.suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        with (
            self._client,
            self._server,
            contextlib.suppress(OSError),
        ):  # no server: the client sees its connection closed
            self._server.connect(self._target)
            for side in (self._client, self._server):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(
                target=self._forward_replies, name="proxy-replies", daemon=True
            )
            replies.start()
            self._forward_requests()
            replies.join()
        self._proxy._forget(self)

    def _forward_requests(self) -> None:
        with contextlib.suppress(OSError):
            while frame := read_frame(self._client):
                if self._proxy._swallows(frame):
                    self.swallowed = True
                    continue
                strike = self._proxy._strike_for(frame)
                data = frame.data
                if strike is not None and strike.mode == "cut":
                    self._server.sendall(data[: len(data) // 2])
                    self._proxy._took_place(strike)
                    self.shut()
                    return
                if strike is not None and strike.mode == "delay":
                    self._proxy._took_place(strike)
                    self._proxy._closing.wait(strike.delay)
                elif strike is not None:
                    self._awaited[frame.request_id] = strike
                self._server.sendall(data)
        # Only our sending half: closing both at once could throw away a request the server has not read yet.
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_WR)

    def _forward_replies(self) -> None:
        with contextlib.suppress(OSError):
            while frame := read_frame(self._server):
                strike = self._awaited.pop(frame.response_to, None)
                if strike is not None and frame.says_ok:
                    self._proxy._took_place(strike)
                if self._proxy._swallows(None):
                    self.swallowed = True
                elif strike is None:
                    self._client.sendall(frame.data)
                elif strike.mode == "delay_reply":
                    self._proxy._closing.wait(strike.delay)
                    self._client.sendall(frame.data)
                elif strike.mode == "close":
                    break
        self.shut()
