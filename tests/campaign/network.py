"""The network between the workers and a server: it does to a command what its worker has asked for."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import threading
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import bson

_LATE, _CLOSED = (
    0.2,
    0.3,
)  # seconds that a reply is late, and in which every second new connection is closed
_NOT_LOGGED_IN = {
    "ok": 0.0,
    "code": 18,
    "codeName": "AuthenticationFailed",
    "errmsg": "Authentication failed.",
}
_TAKEN_OVER = re.compile(
    r"transaction (\d+) on session (.*) because a newer transaction (\d+)"
)  # mongod's words
_AS_MONGOS_SAYS = r"txnNumber \1 is less than last txnNumber \3 seen in session \2"


class Network:
    """The way to the mongod at a port, for its clients and the other members, while the context is open.

    A worker asks for a fault with a file in `folder`, named like the request that it is about to send. `seen` counts them.
    """

    def __init__(self, target: int, folder: Path, seen: Counter[str]) -> None:
        self._target, self._folder, self.seen = target, folder, seen
        self._refused_logins, self._closed_until, self._links = 0, 0.0, 0
        self._open: set[object] = set()  # asyncio itself forgets a task whose client has left

    def __enter__(self) -> Self:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        listening = asyncio.start_server(self._link, "127.0.0.1", 0)
        self._server = asyncio.run_coroutine_threadsafe(listening, self._loop).result()
        self.port: int = self._server.sockets[0].getsockname()[1]
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._server.close)
        asyncio.run_coroutine_threadsafe(_end_the_others(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _link(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self._links += 1
        with contextlib.closing(client), contextlib.suppress(OSError, asyncio.CancelledError):
            if time.monotonic() < self._closed_until and self._links % 2:
                return
            replies, server = await asyncio.open_connection("127.0.0.1", self._target)
            struck: dict[
                bytes, Any
            ] = {}  # by request: what befalls its reply, and who has asked for it
            asking = asyncio.ensure_future(self._ask(requests, client, server, struck))
            asking.add_done_callback(lambda _: server.close())  # which ends the replies
            self._open.add(task := asyncio.current_task())
            try:
                await self._answer(replies, client, struck, is_mongos=self._links % 2 == 0)
            finally:
                asking.cancel()
                self._open.discard(task)

    async def _ask(
        self, requests: asyncio.StreamReader, client: Any, server: Any, struck: dict[bytes, Any]
    ) -> None:
        while data := await _message(requests):
            number = data[4:8]
            if self._refused_logins and data[26:39] == b"saslContinue\0":
                self._refused_logins -= 1
                self.seen["login refused"] += 1
                client.write(_reply(number, _NOT_LOGGED_IN))
                continue
            request = self._folder / str(int.from_bytes(number, "little", signed=True))
            if request.exists():
                kind, *code, process = request.read_text().split()
                request.unlink()
                if kind == "cut":
                    self.seen[kind] += 1
                    server.write(data[: len(data) // 2])
                    return
                if kind in ("mongod", "mongos"):
                    self.seen[f"{kind} {code[0]}"] += 1
                    client.write(
                        _reply(number, _not_now(data, int(code[0]), is_mongos=kind == "mongos"))
                    )
                    continue
                struck[number] = kind, int(process)
            server.write(data)

    async def _answer(
        self,
        replies: asyncio.StreamReader,
        client: Any,
        struck: dict[bytes, Any],
        *,
        is_mongos: bool,
    ) -> None:
        while data := await _message(replies):
            if data[8:12] in struck:
                kind, process = struck.pop(data[8:12])
                self.seen[kind] += 1
                if kind in ("killed", "stopped"):
                    os.kill(process, signal.SIGKILL if kind == "killed" else signal.SIGSTOP)
                elif kind == "refused":
                    self._closed_until = time.monotonic() + _CLOSED
                elif kind == "login":
                    self._refused_logins = 2
                elif kind == "late":
                    await asyncio.sleep(_LATE)
                if kind not in ("stopped", "late", "interrupted"):
                    return  # the reply is lost
            elif is_mongos and b"because a newer transaction" in data:
                answer = bson.decode(data[21:])
                data = _reply(
                    data[8:12],
                    {**answer, "errmsg": _TAKEN_OVER.sub(_AS_MONGOS_SAYS, answer["errmsg"])},
                )
            client.write(data)


async def _end_the_others() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


async def _message(reader: asyncio.StreamReader) -> bytes:
    """Return the next one, or nothing at the end of the connection."""
    try:
        head = await reader.readexactly(16)
        return head + await reader.readexactly(int.from_bytes(head[:4], "little") - 16)
    except (asyncio.IncompleteReadError, OSError):
        return b""


def _reply(number: bytes, answer: Mapping[str, Any]) -> bytes:
    body = bson.encode(answer)
    return (
        (21 + len(body)).to_bytes(4, "little")
        + bytes(4)
        + number
        + (2013).to_bytes(4, "little")
        + bytes(5)
        + body
    )


def _not_now(command: bytes, code: int, *, is_mongos: bool) -> dict[str, Any]:
    """Return the refusal of a command that is not run."""
    name, error = command[26 : command.index(0, 26)].decode(), {"code": code, "errmsg": "not now"}
    if is_mongos:  # it gives no labels, and puts a write's error into its list
        is_write = name in ("insert", "update", "delete")
        return (
            {"ok": 1.0, "n": 0, "nModified": 0, "writeErrors": [{"index": 0, **error}]}
            if is_write
            else {"ok": 0.0, **error}
        )
    labels = []
    if (
        code in (112, 10107)
        and b"autocommit\0" in command
        and name not in ("commitTransaction", "abortTransaction")
    ):
        labels = ["TransientTransactionError"]
    elif code == 10107 and b"txnNumber\0" in command:
        labels = ["RetryableWriteError"]
    return {"ok": 0.0, **error, "errorLabels": labels}
