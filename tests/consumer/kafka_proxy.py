"""A proxy in front of one broker that changes its answers, so that librdkafka meets real faults."""

import socket
import struct
import threading
from collections import Counter
from contextlib import suppress

_FETCH, _LIST_OFFSETS, _JOIN_GROUP = 1, 2, 11
_FIRST_FETCH_WITH_TOPIC_IDS = 13
_FIRST_FLEXIBLE_JOIN = 6
_MAGIC_BYTE = 16  # its index in a batch of records


class KafkaProxy:
    """Forwards connections on 127.0.0.1, and advertises itself in the broker's place.

    Attributes:
        address: Its own "host:port".
        fetch_errors: The error code with which each partition's fetches are answered.
        join_error: The one with which a consumer's request to join its group is answered.
        garbles_records: Whether fetched records get a format that no client knows.
        answered_fetches: How many of each partition's fetches it has passed on unchanged.
        offset_lookups: How many requests for a log's offsets it has passed on.
    """

    def __init__(self, broker):
        self._host, port = broker.split(":")
        self._target = (self._host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._port = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self._port}"
        self.fetch_errors = {}
        self.join_error = 0
        self.garbles_records = False
        self.answered_fetches = Counter()
        self.offset_lookups = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        """Accept no more connections."""
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        """Forward one request at a time, which is also how a broker answers them."""
        with suppress(OSError), client, socket.create_connection(self._target) as broker:
            while request := _receive(client):
                _send(broker, request)
                if not (response := _receive(broker)):
                    return
                _send(client, self._rewrite(response, *struct.unpack_from(">hh", request)))

    def _rewrite(self, response, api, version):
        self.offset_lookups += api == _LIST_OFFSETS
        if api == _FETCH:
            self._rewrite_fetch(response, version)
            return response
        if api == _JOIN_GROUP and self.join_error:
            after_throttle_time = 9 if version >= _FIRST_FLEXIBLE_JOIN else 8
            struct.pack_into(">h", response, after_throttle_time, self.join_error)
        host = self._host.encode()
        return response.replace(
            host + struct.pack(">i", self._target[1]), host + struct.pack(">i", self._port)
        )

    def _rewrite_fetch(self, response, version):
        assert version >= _FIRST_FETCH_WITH_TOPIC_IDS
        errors = self.fetch_errors.copy()
        for partition, error_at, records in _partitions_in(response):
            if partition in errors:
                # With an error, a broker gives no offsets for the beginning and end of the log.
                struct.pack_into(">hqqq", response, error_at, errors[partition], -1, -1, -1)
            elif records and self.garbles_records:
                response[records[_MAGIC_BYTE]] = 99
            else:
                self.answered_fetches[partition] += 1


class _Reader:
    """A position in a response that has Kafka's flexible encoding."""

    def __init__(self, data):
        self._data = data
        self.index = 0

    def skip(self, length):
        self.index += length
        return range(self.index - length, self.index)

    def varint(self):
        value = shift = 0
        while True:
            byte = self._data[self.skip(1).start]
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    def length(self):
        return max(0, self.varint() - 1)

    def skip_tags(self):
        for _ in range(self.varint()):
            self.varint()
            self.skip(self.varint())


def _partitions_in(response):
    """Yield each fetched partition's number, and the indexes of its error code and its records."""
    reader = _Reader(response)
    reader.skip(4)  # the correlation ID
    reader.skip_tags()
    reader.skip(10)  # the throttle time, the error code and the session
    for _ in range(reader.length()):
        reader.skip(16)  # the topic's ID
        for _ in range(reader.length()):
            (partition,) = struct.unpack_from(">i", response, reader.skip(4).start)
            error_at = reader.skip(2).start
            reader.skip(24)  # three offsets
            for _ in range(reader.length()):
                reader.skip(16)  # an aborted transaction
                reader.skip_tags()
            reader.skip(4)  # the preferred replica
            yield partition, error_at, reader.skip(reader.length())
            reader.skip_tags()
        reader.skip_tags()


def _receive(connection):
    """Return the next request or response, or nothing once the connection is closed."""
    length = int.from_bytes(connection.recv(4, socket.MSG_WAITALL))
    data = bytearray(connection.recv(length, socket.MSG_WAITALL))
    return data if len(data) == length else None


def _send(connection, data):
    connection.sendall(len(data).to_bytes(4) + data)
