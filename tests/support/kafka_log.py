"""Damages the file in which Apache Kafka keeps a topic's first partition."""

from __future__ import annotations

import struct
from collections.abc import Sequence

from confluent_kafka import Producer

from tests.support import PATIENCE
from tests.support.broker import Broker

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")  # in the order of their numbers

_HEADER = struct.Struct(">qi")  # a batch's first offset, and the length of the rest
_CODEC_AT, _COUNT_AT = 22, 60  # the last bytes of a batch's attributes and number of records


class KafkaLog:
    """The log of partition 0, on a broker that the test has started."""

    def __init__(self, kafka: Broker, topic: str) -> None:
        self._address = kafka.address
        self._topic = topic
        self._file = kafka.data_folder / f"{topic}-0" / f"{0:020}.log"

    def append_batch(self, values: Sequence[str], codec: str = "none") -> None:
        """Produce up to 255 messages, and check that they have become one such batch."""
        settings = {"compression.type": codec, "linger.ms": 60_000}
        producer = Producer({"bootstrap.servers": self._address, **settings})
        producer.list_topics(self._topic, PATIENCE)
        for value in values:
            producer.produce(self._topic, value.encode(), partition=0)
        assert producer.flush(PATIENCE) == 0
        batch = self._file.read_bytes()[self._batches()[-1].start :]
        assert (batch[_CODEC_AT], batch[_COUNT_AT]) == (CODECS.index(codec), len(values))

    def flip_bit(self, batch: int, from_end: int = 5) -> None:
        """Damage a batch, or repair it. Uncompressed, a last value of 1009 becomes 9009."""
        position = self._batches()[batch].stop - from_end
        with self._file.open("r+b") as file:
            file.seek(position)
            (byte,) = file.read(1)
            file.seek(position)
            file.write(bytes([byte ^ 8]))

    def _batches(self) -> list[range]:
        content = self._file.read_bytes()
        batches, start = [], 0
        while start < len(content):
            end = start + _HEADER.size + _HEADER.unpack_from(content, start)[1]
            batches.append(range(start, end))
            start = end
        return batches
