"""Produces records that confluent-kafka cannot, with any bytes in a header's name."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support import PATIENCE, LabError

_PRODUCE = struct.pack(">hhih", 0, 7, 1, -1)  # API key, version, correlation ID, no client ID


@dataclass(frozen=True)
class Record:
    """A record as it is on the wire. Its timestamp is by default the time of sending."""

    value: bytes | None
    key: bytes | None = None
    headers: Sequence[tuple[bytes, bytes | None]] = ()
    timestamp: int | None = None


def produce_records(address: str, topic: str, records: Sequence[Record]) -> None:
    """Append records to partition 0, whose leader is at "host:port", and wait for that."""
    batch = _batch(records)
    name = struct.pack(">h", len(topic)) + topic.encode()
    options = struct.pack(">hhi", -1, -1, int(PATIENCE * 1000))  # no transaction, all replicas
    partitions = struct.pack(">iii", 1, 0, len(batch)) + batch
    request = _PRODUCE + options + struct.pack(">i", 1) + name + partitions
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), PATIENCE) as connection:
        connection.sendall(struct.pack(">i", len(request)) + request)
        with connection.makefile("rb") as stream:
            response = stream.read(int.from_bytes(stream.read(4)))
    (error,) = struct.unpack_from(">h", response, 8 + len(name) + 8)
    if error:
        raise LabError(f"the broker has refused the records with error {error}")


def _batch(records: Sequence[Record]) -> bytes:
    """Return a record batch of version 2, without compression or a producer ID."""
    now = int(time.time() * 1000)
    times = [now if record.timestamp is None else record.timestamp for record in records]
    body = struct.pack(
        ">hiqqqhii", 0, len(records) - 1, times[0], max(times), -1, -1, -1, len(records)
    )
    for index, record in enumerate(records):
        fields = [b"\0", _varint(times[index] - times[0]), _varint(index)]
        fields += [_sized(record.key), _sized(record.value), _varint(len(record.headers))]
        fields += [_sized(part) for header in record.headers for part in header]
        body += _sized(b"".join(fields))
    checked = struct.pack(">ibI", -1, 2, _crc32c(body)) + body
    return struct.pack(">qi", 0, len(checked)) + checked


def _crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def _sized(data: bytes | None) -> bytes:
    return _varint(-1) if data is None else _varint(len(data)) + data


def _varint(number: int) -> bytes:
    """Return a signed number in zigzag encoding."""
    rest = (number << 1) ^ (number >> 63)
    encoded = bytearray()
    while rest > 0x7F:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*encoded, rest])
