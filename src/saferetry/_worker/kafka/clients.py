"""Builds every confluent-kafka client, from the user's settings and the rules of its role."""

import logging
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast

from confluent_kafka import KafkaError, KafkaException, TopicPartition, libversion
from confluent_kafka.admin import AdminClient

# Tracing agents replace these two in `confluent_kafka`. Theirs rewrite the headers with the trace
# of the sending thread, which is not the handler's, and raise in `poll` for a malformed header.
from confluent_kafka.cimpl import Consumer, Producer

from saferetry._base.tracebacks import handlers_frames
from saferetry._base.validation import require
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.errors import NO_TOKEN, TokenUnavailableError, is_transient_kafka_error
from saferetry._worker.kafka.logs import librdkafka_log
from saferetry.errors import ConfigurationError

_Settings = Mapping[str, object]
# AdminClient accepts callbacks too, although its annotation names only scalars.
_AdminSettings = dict[str, str | int | float | bool]

# Other clients refuse `on_commit`, and their statistics would pile up between their rare polls.
_GROUP_CALLBACKS = ("on_commit", "stats_cb", "statistics.interval.ms")
# A lookup of offsets queues behind the consumer's fetch, and times out after 10 s.
_MAX_FETCH_WAIT_MS = 8_000
# Before 2.13.2, `consume` counts the end of a partition, or an error, as a message. A rebalance
# then resumes one offset too late. An installation without our extra can still have such a version.
_OLDEST_LIBRDKAFKA = 0x020D0200

_log = logging.getLogger("saferetry")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Role:
    """How the settings of one kind of client differ from the user's.

    Attributes:
        defaults: Apply unless the user has set them.
        overrides: Replace the user's.
        ignored: Are left out, also with librdkafka's optional prefix `topic.`.
        drops_group_callbacks: Whether those of the group consumer are left out too.
    """

    defaults: _Settings = field(default_factory=dict)
    overrides: _Settings = field(default_factory=dict)
    ignored: tuple[str, ...] = ()
    drops_group_callbacks: bool = False

    def apply(self, settings: _Settings) -> dict[str, object]:
        """Return the effective settings."""
        kept = {
            name: value
            for name, value in settings.items()
            if name.removeprefix("topic.") not in self.ignored
            and not (self.drops_group_callbacks and name in _GROUP_CALLBACKS)
        }
        return {**self.defaults, **kept, **self.overrides}


# A producer would warn about every setting that is meant for consumers, and the other way round. It
# would also log each failed connection, which the relay and the consumer report themselves.
_LOG_CRITICAL_ONLY = {"log_level": 2}
# A broker sends what is on its disk without checking it. This is only a default, because the mock
# cluster of librdkafka writes transaction markers without a checksum.
_CHECK_BATCHES = {"check.crcs": True}

_GROUP_CONSUMER = _Role(
    defaults={
        **_CHECK_BATCHES,
        # saferetry has its own buffers, and pausing a partition voids what librdkafka has queued.
        "queued.min.messages": 2_000,
        "queued.max.messages.kbytes": 2_048,  # also limits `fetch.max.bytes`, unless that is set
        "fetch.queue.backoff.ms": 50,  # leaves time to pause before the next fetch
    },
    overrides={
        "auto.offset.reset": "error",  # saferetry decides where a partition starts
        "enable.auto.commit": False,  # only offsets that MongoDB has stored are committed
        "enable.auto.offset.store": False,  # a fetched message is not yet processed
        "enable.partition.eof": True,  # a log may end in offsets that hold no message
    },
)
# Partitions are assigned incrementally. With `group.protocol=consumer` (KIP-848), they always are.
_CLASSIC_PROTOCOL = _Role(overrides={"partition.assignment.strategy": "cooperative-sticky"})

_DEAD_LETTER_OVERRIDES = {
    "acks": "all",  # the marker in MongoDB is cleared on this acknowledgement
    "message.timeout.ms": 0,  # the partition waits for its letter, however long that takes
    "batch.num.messages": 1,  # the broker accepts or rejects a batch as a whole
}
_DEAD_LETTER_PRODUCER = _Role(
    defaults={
        **_LOG_CRITICAL_ONLY,
        "message.max.bytes": 1_000_000_000,  # a letter is larger than its message
        "compression.type": "gzip",  # the message may have fitted only when compressed
    },
    overrides=_DEAD_LETTER_OVERRIDES,
    drops_group_callbacks=True,
    ignored=(
        # The overrides under their other names.
        *_DEAD_LETTER_OVERRIDES,
        "request.required.acks",
        "delivery.timeout.ms",
        # With these, no delivery would be reported.
        "delivery.report.only.error",
        "transactional.id",
    ),
)
_DEAD_LETTER_READER = _Role(
    # librdkafka would read 100,000 letters or 64 MB ahead of a redrive.
    defaults=_GROUP_CONSUMER.defaults,
    overrides={
        "allow.auto.create.topics": False,  # a missing topic is an error, and not an empty list
        "auto.offset.reset": "earliest",  # retention may overtake the reader
        "enable.auto.commit": False,  # the group's offsets are the app's
        "enable.partition.eof": True,  # ends the reading
    },
)
_PARTITION_READER = _Role(
    defaults=_CHECK_BATCHES,
    # A deleted message must not be passed over unnoticed.
    overrides={**_DEAD_LETTER_READER.overrides, "auto.offset.reset": "error"},
)
# For a client that fetches single messages, one offset after another.
_SINGLE_FETCHES = {
    "fetch.wait.max.ms": 10,  # the next fetch waits for the end of an empty one
    "queued.min.messages": 1,
    "fetch.queue.backoff.ms": 1,  # by default, that full queue delays the next fetch by 1 s
}
_BATCH_FINDER = _Role(
    defaults=_CHECK_BATCHES,
    overrides={
        **_PARTITION_READER.overrides,
        **_SINGLE_FETCHES,
        "fetch.error.backoff.ms": 10,  # a wrong checksum delays the next fetch too
    },
    ignored=("group.instance.id",),  # it is the worker's
    drops_group_callbacks=True,
)

# Far above the time of a healthy commit, so that its duration shows whether it was sent only once.
RELAY_RETRY_BACKOFF_MS = 500
_RELAY_OVERRIDES = {
    "acks": "all",  # transactions require it
    "enable.idempotence": True,  # transactions require it
    "delivery.report.only.error": False,  # the offsets say where to look for the commit
    "retry.backoff.ms": RELAY_RETRY_BACKOFF_MS,
    "retry.backoff.max.ms": 2 * RELAY_RETRY_BACKOFF_MS,
    "message.timeout.ms": 15_000,  # a topic that takes nothing fails before the transaction does
    # For this long, a relay that dies without a successor holds up `read_committed` consumers.
    "transaction.timeout.ms": 30_000,
}
_IGNORED_BY_RELAY = (
    # The overrides under their other names.
    *_RELAY_OVERRIDES,
    "request.required.acks",
    "delivery.timeout.ms",
    # These could rule out transactions.
    "socket.timeout.ms",
    "retries",
    "message.send.max.retries",
    "max.in.flight",
    "max.in.flight.requests.per.connection",
    # These could rule out a full batch, or hold it back.
    "queue.buffering.max.messages",
    "queue.buffering.max.kbytes",
    "linger.ms",
    "queue.buffering.max.ms",
    # These belong to the application's own clients.
    "group.instance.id",
    "transactional.id",
    "on_delivery",
)
_RELAY_PRODUCER = _Role(
    defaults=_LOG_CRITICAL_ONLY,
    overrides={
        **_RELAY_OVERRIDES,
        # When librdkafka bootstraps again after an outage, it keeps a discarded broker as the
        # receipts' coordinator, and the transaction hangs. A failed producer is replaced anyway.
        "metadata.recovery.strategy": "none",
    },
    ignored=_IGNORED_BY_RELAY,
    drops_group_callbacks=True,
)
_RECEIPT_READER = _Role(
    defaults={**_LOG_CRITICAL_ONLY, **_CHECK_BATCHES},
    overrides={
        "enable.auto.commit": False,  # only the relay's transactions may set a receipt
        # For this long, librdkafka keeps asking a frozen broker for metadata.
        "socket.timeout.ms": 10_000,
        # It fetches single messages, to see whether they are there.
        "allow.auto.create.topics": False,
        "auto.offset.reset": "error",
        "enable.partition.eof": True,
        **_SINGLE_FETCHES,
    },
    ignored=_IGNORED_BY_RELAY,
    drops_group_callbacks=True,
)

_OFFSETS_CLIENT = _Role(
    ignored=(
        "allow.auto.create.topics",  # asking for a mistyped topic must not create it
        "group.instance.id",  # it is a worker's, and a commit in its name would be fenced
    )
)

_METADATA_ADMIN = _Role(
    overrides={
        "log_level": 0,  # librdkafka's log would only repeat the errors that are raised
        "allow.auto.create.topics": False,  # asking for a missing topic must not create it
    },
    drops_group_callbacks=True,
)


def group_consumer(
    config: KafkaConfig,
    statistics: _Settings,
    on_commit: Callable[[KafkaError | None, list[TopicPartition]], None],
) -> Consumer:
    """Return the member of the app's group. `statistics` are the settings that deliver those."""
    version, number = libversion()
    require(
        number >= _OLDEST_LIBRDKAFKA,
        f"librdkafka {version} can skip a message in a rebalance: install confluent-kafka 2.13.2 "
        "or newer",
    )
    settings = _GROUP_CONSUMER.apply(config.settings)
    if config.uses_classic_protocol:
        settings = _CLASSIC_PROTOCOL.apply(settings)
    if _waits_too_long(settings):
        _log.warning("fetch.wait.max.ms is lowered to its limit of %d", _MAX_FETCH_WAIT_MS)
        settings["fetch.wait.max.ms"] = _MAX_FETCH_WAIT_MS
    if "debug" not in settings:
        settings.setdefault("logger", librdkafka_log)
    return _build(Consumer, with_callback({**settings, **statistics}, "on_commit", on_commit))


def dead_letter_producer(config: KafkaConfig) -> Producer:
    """Return a producer that reports each delivery, and never gives up on one."""
    settings = _DEAD_LETTER_PRODUCER.apply(config.settings)
    if callable(on_error := settings.get("error_cb")):
        settings["error_cb"] = _outlasting_outages(on_error)
    return _build(Producer, settings)


def dead_letter_reader(config: KafkaConfig) -> Consumer:
    """Return a consumer that reads assigned partitions to their end, and commits nothing."""
    return _build(Consumer, _DEAD_LETTER_READER.apply(config.settings))


def partition_reader(config: KafkaConfig) -> Consumer:
    """Return a consumer that reads from an exact offset to the end, and commits nothing."""
    return _build(Consumer, _PARTITION_READER.apply(config.settings))


def batch_finder(config: KafkaConfig) -> Consumer:
    """Return a consumer that tries one exact offset after another, and commits nothing."""
    return _build(Consumer, _BATCH_FINDER.apply(config.settings))


def watermark_reader(config: KafkaConfig) -> Consumer:
    """Return a client that asks for the ends of logs beside the app's consumer, and is silent."""
    return _build(Consumer, _METADATA_ADMIN.apply(_PARTITION_READER.apply(config.settings)))


def relay_producer(
    config: KafkaConfig, kafka_id: str, on_error: Callable[[KafkaError], None]
) -> Producer:
    """Return a producer with the transactional ID `kafka_id`."""
    settings = with_callback(_RELAY_PRODUCER.apply(config.settings), "error_cb", on_error)
    return _build(Producer, {**settings, "transactional.id": kafka_id})


def receipt_reader(
    config: KafkaConfig,
    kafka_id: str,
    on_error: Callable[[KafkaError], None],
    isolation: str = "read_committed",
) -> Consumer:
    """Return a client for the relay's topics, and for its receipts in the group `kafka_id`."""
    settings = with_callback(_RECEIPT_READER.apply(config.settings), "error_cb", on_error)
    # Not an AdminClient, whose group calls can abort the process while a broker restarts.
    return _build(Consumer, {**settings, "group.id": kafka_id, "isolation.level": isolation})


def offsets_client(settings: _Settings, app: str) -> Consumer:
    """Return a client that reads and sets the offsets of the app's group, without joining it."""
    return _build(Consumer, {**_OFFSETS_CLIENT.apply(settings), "group.id": app})


def metadata_admin(settings: _Settings, on_error: Callable[[KafkaError], None]) -> AdminClient:
    """Return a client that describes topics."""
    effective = with_callback(_METADATA_ADMIN.apply(settings), "error_cb", on_error)
    return _build(_new_admin, effective)


def diagnostic_admin(settings: _Settings) -> AdminClient:
    """Return a client that overrides none of the user's settings, for the doctor to try them."""
    return _build(_new_admin, _Role(drops_group_callbacks=True).apply(settings))


def with_callback(
    settings: _Settings, name: str, callback: Callable[..., None]
) -> dict[str, object]:
    """Return the settings with a callback added, which runs before the user's of that name."""
    user_callback = cast("Callable[..., object] | None", settings.get(name))

    def call_both(*arguments: object) -> None:
        callback(*arguments)
        if user_callback is not None:
            call_users_callback(name, user_callback, *arguments)

    return {**settings, name: call_both}


def call_users_callback(name: str, callback: Callable[..., object], *arguments: object) -> None:
    """Call the callback of the setting `name`, so that the log can show where it has failed."""
    try:
        callback(*arguments)
    except Exception as exc:
        _note_frames(exc, name)
        raise


def _note_frames(exc: Exception, callback_name: str) -> None:
    """Keep a callback's frames in a note, because confluent-kafka raises its error without them."""
    frames = "".join(traceback.format_tb(handlers_frames(exc))).rstrip()
    heading = f"saferetry: {callback_name} has raised this error at"
    if not any(note.startswith(heading) for note in getattr(exc, "__notes__", ())):
        with suppress(AttributeError):  # a frozen dataclass takes no note
            exc.add_note(f"{heading}\n{frames}")


def _waits_too_long(settings: _Settings) -> bool:
    with suppress(ValueError):  # librdkafka judges what is no number
        return float(str(settings.get("fetch.wait.max.ms", 0))) > _MAX_FETCH_WAIT_MS
    return False


def _outlasting_outages(on_error: Callable[[KafkaError], object]) -> Callable[[KafkaError], None]:
    """Keep an `error_cb` from raising for a passing error of the dead-letter producer.

    That client is polled only for a letter, so such an error may be long over. It also reports all
    brokers as down when they merely close its idle connections. The consumer reports real outages.
    """

    def report(error: KafkaError) -> None:
        try:
            on_error(error)
        except (Exception, SystemExit, KafkaError) as exc:  # type: ignore[misc]  # raisable
            if error.code() == KafkaError._AUTHENTICATION or not is_transient_kafka_error(error):
                raise
            _log.info(
                "error_cb has raised %s for %s of the dead-letter producer, which reconnects",
                type(exc).__name__,
                error.name(),
            )

    return report


def _new_admin(settings: dict[str, object]) -> AdminClient:
    return AdminClient(cast("_AdminSettings", settings))


def _build[Client](new_client: Callable[[dict[str, Any]], Client], settings: _Settings) -> Client:
    """Return a new client. With an `oauth_cb`, this waits up to 10 s for its first token.

    Raises:
        ConfigurationError: librdkafka refuses a setting.
        TokenUnavailableError: `oauth_cb` has returned no token in that time.
    """
    try:
        return new_client(dict(settings))
    except KafkaException as exc:
        if exc.args[0].code() == KafkaError.SASL_AUTHENTICATION_FAILED:
            raise TokenUnavailableError(f"{NO_TOKEN} ({exc.args[0].str()})") from exc
        raise ConfigurationError(f"invalid Kafka settings: {exc.args[0].str()}") from exc
    except SystemError, KafkaError:  # type: ignore[misc]  # raisable, though no BaseException
        # A consumer without a token runs its callbacks while that error is set, which garbles it.
        if "oauth_cb" not in settings:
            raise
    raise TokenUnavailableError(NO_TOKEN)
