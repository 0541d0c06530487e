"""A proxy in front of a mongod that injects the faults that workers request.

`plans` describes the kinds of fault.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import struct
import time
from asyncio import StreamReader, StreamWriter
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import bson

from tests.suites.campaign.awaiting import LoopThread
from tests.suites.campaign.plans import (
    AUTHENTICATION_FAILED,
    NOT_WRITABLE_PRIMARY,
    TEMPORARILY_UNAVAILABLE,
    WRITE_CONFLICT,
)

_REPLY_DELAY = 0.2  # seconds
_REFUSAL_PERIOD = 0.3  # seconds during which every other new connection is closed
# A client that has never logged in rightly takes a rejection for a wrong password. The members and
# the campaign's own clients, which log in as `__system`, are not under test.
_SPARED_LOGINS = (b"cold start ", b"__system")

_HEADER = struct.Struct("<iiii")  # messageLength, requestID, responseTo, opCode
_OP_MSG = 2013
_BODY_PREFIX = bytes(5)  # flagBits and the section kind
_BODY_OFFSET = _HEADER.size + len(_BODY_PREFIX)
_COMMAND_NAME_OFFSET = _BODY_OFFSET + 5  # after the document's length and the element's type

_AUTHENTICATION_ERROR = {
    "ok": 0.0,
    "code": AUTHENTICATION_FAILED,
    "codeName": "AuthenticationFailed",
    "errmsg": "Authentication failed.",
}
# The two servers word the error for an outdated txnNumber differently.
_MONGOD_WORDING = re.compile(r"transaction (\d+) on session (.*) because a newer transaction (\d+)")
_MONGOS_WORDING = r"txnNumber \1 is less than last txnNumber \3 seen in session \2"

# By request id: the fault to apply to the reply, and the id of the process that requested it.
_PendingFaults = dict[int, tuple[str, int]]
# By request id: what the client gets in place of the server's reply.
_PendingErrors = dict[int, bytes]


class FaultProxy:
    """A context manager that forwards traffic from clients and other members to one mongod.

    Args:
        target_port: The port of the mongod on 127.0.0.1.
        folder: Where a worker requests a fault before it sends a command: it writes
            "KIND [CODE] PID" to a file that is named after the command's request id.
        fault_counts: Incremented for each injected fault.
        is_mongos: Whether the target is a mongos instead.

    Attributes:
        missing_keys: How often the server has answered `KeyNotFound`, as it can after a restart.
    """

    def __init__(
        self, target_port: int, folder: Path, fault_counts: Counter[str], *, is_mongos: bool = False
    ) -> None:
        self.missing_keys = 0
        self._is_mongos = is_mongos
        self._target_port = target_port
        self._folder = folder
        self._fault_counts = fault_counts
        self._logins_to_reject = 0
        self._refuse_until = 0.0
        self._connection_count = 0
        # asyncio drops its own reference to a task once the client has disconnected.
        self._tasks: set[asyncio.Task] = set()

    def __enter__(self) -> Self:
        self._loop = LoopThread().__enter__()
        self._server = self._loop.run(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.port: int = self._server.sockets[0].getsockname()[1]
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon(self._server.close)
        self._loop.__exit__()

    async def _serve(self, requests: StreamReader, client: StreamWriter) -> None:
        """Forward one connection in both directions until it closes."""
        self._connection_count += 1
        with contextlib.closing(client), contextlib.suppress(OSError, asyncio.CancelledError):
            if time.monotonic() < self._refuse_until and self._connection_count % 2:
                return
            replies, server = await asyncio.open_connection("127.0.0.1", self._target_port)
            pending: _PendingFaults = {}
            errors: _PendingErrors = {}
            forwarding = self._forward_requests(requests, client, server, pending, errors)
            sender = asyncio.create_task(forwarding)
            # Closing the connection to the server also ends `_forward_replies`.
            sender.add_done_callback(lambda _: server.close())
            task = asyncio.current_task()
            self._tasks.add(task)
            as_mongos = self._connection_count % 2 == 0
            try:
                await self._forward_replies(replies, client, pending, errors, as_mongos=as_mongos)
            finally:
                sender.cancel()
                self._tasks.discard(task)

    async def _forward_requests(
        self,
        requests: StreamReader,
        client: StreamWriter,
        server: StreamWriter,
        pending: _PendingFaults,
        errors: _PendingErrors,
    ) -> None:
        is_spared = False
        while message := await read_message(requests):
            is_spared = is_spared or any(name in message for name in _SPARED_LOGINS)
            _, request_id, _, _ = _HEADER.unpack_from(message)
            is_login = message.startswith(b"saslContinue\0", _COMMAND_NAME_OFFSET)
            if is_login and self._logins_to_reject and not is_spared:
                self._logins_to_reject -= 1
                self._fault_counts["authentication failed"] += 1
                client.write(_encode_reply(request_id, _AUTHENTICATION_ERROR))
                continue
            fault_file = self._folder / str(request_id)
            if fault_file.exists():
                kind, *arguments, pid = fault_file.read_text().split()
                fault_file.unlink()
                if kind == "cut":
                    self._fault_counts[kind] += 1
                    server.write(message[: len(message) // 2])
                    return
                if kind in ("mongod", "mongos"):
                    code = int(arguments[0])
                    if self._is_mongos and code == WRITE_CONFLICT:
                        # mongos reports a real conflict only after it has aborted on all shards.
                        code = TEMPORARILY_UNAVAILABLE
                    self._fault_counts[f"{kind} {code}"] += 1
                    error = _transient_error(message, code, as_mongos=kind == "mongos")
                    if code == WRITE_CONFLICT and (abort := _abort_in_place_of(message)):
                        errors[request_id] = _encode_reply(request_id, error)
                        server.write(abort)
                    else:
                        client.write(_encode_reply(request_id, error))
                    continue
                pending[request_id] = (kind, int(pid))
            server.write(message)

    async def _forward_replies(
        self,
        replies: StreamReader,
        client: StreamWriter,
        pending: _PendingFaults,
        errors: _PendingErrors,
        *,
        as_mongos: bool,
    ) -> None:
        while message := await read_message(replies):
            _, _, response_to, _ = _HEADER.unpack_from(message)
            self.missing_keys += b"KeyNotFound\0" in message
            if response_to in pending:
                kind, pid = pending.pop(response_to)
                await self._inject_before_reply(kind, pid)
                if kind not in ("stopped", "late", "interrupted"):
                    return  # the reply is lost
            elif response_to in errors:
                message = errors.pop(response_to)
            elif as_mongos and b"because a newer transaction" in message:
                reply = bson.decode(message[_BODY_OFFSET:])
                reply["errmsg"] = _MONGOD_WORDING.sub(_MONGOS_WORDING, reply["errmsg"])
                message = _encode_reply(response_to, reply)
            client.write(message)

    async def _inject_before_reply(self, kind: str, pid: int) -> None:
        self._fault_counts[kind] += 1
        if kind == "killed":
            os.kill(pid, signal.SIGKILL)
        elif kind == "stopped":
            os.kill(pid, signal.SIGSTOP)
        elif kind == "refused":
            self._refuse_until = time.monotonic() + _REFUSAL_PERIOD
        elif kind == "login":
            self._logins_to_reject = 2
        elif kind == "late":
            await asyncio.sleep(_REPLY_DELAY)


async def read_message(reader: StreamReader) -> bytes:
    """Return the next wire protocol message, or no bytes if the connection has closed."""
    try:
        header = await reader.readexactly(_HEADER.size)
        length, *_ = _HEADER.unpack(header)
        return header + await reader.readexactly(length - _HEADER.size)
    except asyncio.IncompleteReadError, OSError:
        return b""


def _encode_reply(response_to: int, reply: Mapping[str, Any]) -> bytes:
    body = bson.encode(reply)
    header = _HEADER.pack(_BODY_OFFSET + len(body), 0, response_to, _OP_MSG)
    return header + _BODY_PREFIX + body


def _abort_in_place_of(message: bytes) -> bytes | None:
    """Return a command that ends the transaction of this one, as a real conflict would."""
    (length,) = struct.unpack_from("<i", message, _BODY_OFFSET)
    command = bson.decode(message[_BODY_OFFSET : _BODY_OFFSET + length])
    if "autocommit" not in command or "abortTransaction" in command:
        return None
    transaction = {name: command[name] for name in ("lsid", "txnNumber", "autocommit")}
    body = bson.encode(
        {"abortTransaction": 1, **transaction, "writeConcern": {"w": 1}, "$db": "admin"}
    )
    _, request_id, _, _ = _HEADER.unpack_from(message)
    return _HEADER.pack(_BODY_OFFSET + len(body), request_id, 0, _OP_MSG) + _BODY_PREFIX + body


def _transient_error(message: bytes, code: int, *, as_mongos: bool) -> dict[str, Any]:
    """Build the reply with which a server rejects a command without executing it."""
    name_end = message.index(0, _COMMAND_NAME_OFFSET)
    command = message[_COMMAND_NAME_OFFSET:name_end].decode()
    error = {"code": code, "errmsg": "injected transient error"}
    if as_mongos:
        # mongos adds no error labels, and reports a failed write in writeErrors.
        if command in ("insert", "update", "delete"):
            return {"ok": 1.0, "n": 0, "nModified": 0, "writeErrors": [{"index": 0, **error}]}
        return {"ok": 0.0, **error}

    in_transaction = b"autocommit\0" in message
    ends_transaction = command in ("commitTransaction", "abortTransaction")
    labels = []
    if code in (WRITE_CONFLICT, NOT_WRITABLE_PRIMARY) and in_transaction and not ends_transaction:
        labels = ["TransientTransactionError"]
    elif code == NOT_WRITABLE_PRIMARY and b"txnNumber\0" in message:
        labels = ["RetryableWriteError"]
    return {"ok": 0.0, **error, "errorLabels": labels}
