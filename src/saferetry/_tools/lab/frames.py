"""Minimal parsing of MongoDB wire protocol messages, for the fault-injecting proxy."""

import socket
import struct
from dataclasses import dataclass

import bson

_HEADER = struct.Struct("<iiii")  # messageLength, requestID, responseTo, opCode
_OP_QUERY = 2004  # legacy opcode, used only for handshakes
_OP_MSG = 2013
_BODY_SECTION = 0
_MAX_READ_BYTES = 1 << 20

HELLO_COMMANDS = frozenset({"hello", "isMaster", "ismaster"})


@dataclass(frozen=True, slots=True)
class Frame:
    """A complete wire protocol message.

    Attributes:
        data: The raw message, including its header.
        request_id: The identifier chosen by the sender.
        response_to: In a reply, the `request_id` of the request.
    """

    data: bytes
    request_id: int
    response_to: int
    _op_code: int

    @property
    def command(self) -> str:
        """The command name, or "" for any opcode other than OP_MSG, including OP_COMPRESSED."""
        start = self._body_start()
        if start is None:
            return ""
        # Skip the document's int32 length and the type byte of its first element.
        first_key = start + 5
        return self.data[first_key : self.data.index(b"\0", first_key)].decode()

    @property
    def is_handshake(self) -> bool:
        """Whether the message is a `hello` or legacy hello.

        Handshakes carry arbitrary client metadata, which could match a fault's filter by accident.
        """
        return self._op_code == _OP_QUERY or self.command in HELLO_COMMANDS

    @property
    def is_ok_reply(self) -> bool:
        """Whether the message is a reply with `ok: 1`."""
        start = self._body_start()
        if start is None:
            return False
        length = int.from_bytes(self.data[start : start + 4], "little")
        body: dict[str, object] = bson.decode(self.data[start : start + length])
        return bool(body.get("ok"))

    def _body_start(self) -> int | None:
        """Return the offset of the OP_MSG body document, or None for other opcodes."""
        if self._op_code != _OP_MSG:
            return None
        position = _HEADER.size + 4  # skip flagBits
        while self.data[position] != _BODY_SECTION:  # document sequences may come before the body
            position += 1 + int.from_bytes(self.data[position + 1 : position + 5], "little")
        return position + 1


def read_frame(connection: socket.socket) -> Frame | None:
    """Read one message, or return None if the peer has closed the connection."""
    header = _read_exactly(connection, _HEADER.size)
    if header is None:
        return None
    length, request_id, response_to, op_code = _HEADER.unpack(header)
    payload = _read_exactly(connection, length - _HEADER.size)
    if payload is None:
        return None
    return Frame(header + payload, request_id, response_to, op_code)


def _read_exactly(connection: socket.socket, size: int) -> bytes | None:
    data = bytearray()
    while len(data) < size:
        chunk = connection.recv(min(size - len(data), _MAX_READ_BYTES))
        if not chunk:
            return None
        data += chunk
    return bytes(data)
