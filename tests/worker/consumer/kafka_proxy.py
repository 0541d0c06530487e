"""Proxies in front of one broker that lose, delay or change its answers."""

import socket
import struct
import time
from collections import Counter

from tests.support.tcp_proxy import TcpProxy

# The API keys of requests.
_PRODUCE, _FETCH, _LIST_OFFSETS, _JOIN_GROUP = 0, 1, 2, 11
METADATA, SYNC_GROUP = 3, 14

_FIRST_FETCH_WITH_TOPIC_IDS = 13
_FIRST_FLEXIBLE_JOIN = 6
_MAGIC_BYTE = 16  # its index in a batch of records


class _BrokerProxy(TcpProxy):
    """A context manager that forwards requests, and advertises itself in the broker's place."""

    def __init__(self, kafka):
        super().__init__()
        self.target = kafka.address

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _forward(self, client, server):
        """Forward one request at a time, which is also how a broker answers them."""
        while request := _receive(client):
            _send(server, request)
            api, version = struct.unpack_from(">hh", request)
            response = _receive(server)
            if not response or not self._intercept(response, api, version):
                return
            if api != _FETCH:
                response = response.replace(_encoded(self.target), _encoded(self.address))
            _send(client, response)

    def _intercept(self, response, api, version):
        """Return whether to send a response on, rather than close its connection.

        This may change the response in place.
        """
        raise NotImplementedError


class LostAcknowledgement(_BrokerProxy):
    """Closes the connection instead of answering the first Produce.

    Attributes:
        has_happened: Whether the acknowledgement has been lost.
    """

    has_happened = False

    def _intercept(self, response, api, version):
        if api != _PRODUCE or self.has_happened:
            return True
        self.has_happened = True
        return False


class SlowAnswers(_BrokerProxy):
    """Delays the answers to some kinds of request.

    Attributes:
        delayed: The API keys of the answers that it has delayed.
    """

    def __init__(self, kafka, api_keys, seconds):
        super().__init__(kafka)
        self._api_keys = api_keys
        self._seconds = seconds
        self.delayed = set()

    def _intercept(self, response, api, version):
        if api in self._api_keys:
            self.delayed.add(api)
            time.sleep(self._seconds)
        return True


class KafkaProxy(_BrokerProxy):
    """Changes the broker's answers, so that librdkafka meets real faults.

    Attributes:
        fetch_errors: The error code with which each partition's fetches are answered.
        join_error: The one with which a consumer's request to join its group is answered.
        garbles_records: Whether fetched records get a format that no client knows.
        damages_records: Whether a bit changes at the end of the fetched records.
        answered_fetches: How many of each partition's fetches it has passed on unchanged.
        offset_lookups: How many requests for a log's offsets it has passed on.
    """

    def __init__(self, kafka):
        super().__init__(kafka)
        self.fetch_errors = {}
        self.join_error = 0
        self.garbles_records = False
        self.damages_records = False
        self.answered_fetches = Counter()
        self.offset_lookups = 0

    def _intercept(self, response, api, version):
        self.offset_lookups += api == _LIST_OFFSETS
        if api == _FETCH:
            self._rewrite_fetch(response, version)
        if api == _JOIN_GROUP and self.join_error:
            after_throttle_time = 9 if version >= _FIRST_FLEXIBLE_JOIN else 8
            struct.pack_into(">h", response, after_throttle_time, self.join_error)
        return True

    def _rewrite_fetch(self, response, version):
        assert version >= _FIRST_FETCH_WITH_TOPIC_IDS
        errors = self.fetch_errors.copy()
        for partition, error_at, records in _partitions_in(response):
            if partition in errors:
                # With an error, a broker gives no offsets for the beginning and end of the log.
                struct.pack_into(">hqqq", response, error_at, errors[partition], -1, -1, -1)
            elif records and self.garbles_records:
                response[records[_MAGIC_BYTE]] = 99
            elif records and self.damages_records:
                response[records[-2]] ^= 8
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


def _encoded(address):
    """Return a "host:port" as a broker advertises it."""
    host, port = address.split(":")
    return host.encode() + struct.pack(">i", int(port))


def _receive(connection):
    """Return the next request or response, or nothing once the connection is closed."""
    length = int.from_bytes(connection.recv(4, socket.MSG_WAITALL))
    data = bytearray(connection.recv(length, socket.MSG_WAITALL))
    return data if len(data) == length else None


def _send(connection, data):
    connection.sendall(len(data).to_bytes(4) + data)
