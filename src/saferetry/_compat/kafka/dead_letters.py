"""The recoverers that write dead letters in the formats of release 0.1."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import logging
import time
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Any

from pymongo import WriteConcern

from saferetry._base.error_codes import code_of, has_label
from saferetry._base.objects import module_name_of
from saferetry._base.steps import Steps, run, run_async
from saferetry._compat.blocks import record
from saferetry._compat.errors import DeadLetterError, require
from saferetry._compat.execution import Recoverer
from saferetry._compat.kafka.messages import Message
from saferetry._compat.records import current_record
from saferetry._compat.reports import Failure, WriteView
from saferetry._driver.backend import is_async
from saferetry._idempotency.handler import Exceptions

_PREFIX = "saferetry-"
_POLL_INTERVAL = 0.05  # seconds
_LABELS = (
    "RetryableWriteError",
    "TransientTransactionError",
    "UnknownTransactionCommitResult",
    "NoWritesPerformed",
    "RetryableError",
    "SystemOverloadedError",
)

_log = logging.getLogger("saferetry")


def dead_letter(
    producer: Any,
    topic: str | Callable[[Failure], str],
    *,
    unless: Exceptions = (),
    timeout: float = 30.0,
) -> Recoverer:
    """Return a recoverer that produces the message, and waits for the acknowledgement."""
    is_aiokafka = hasattr(producer, "send_and_wait")
    require(
        is_aiokafka or hasattr(producer, "produce") or hasattr(producer, "send"),
        f"dead_letter: {type(producer).__name__} is no producer of a supported Kafka library",
    )

    def produce(failure: Failure, message: Message) -> Steps[None]:
        name = topic if isinstance(topic, str) else topic(failure)
        headers = [header for header in message.headers if not header[0].startswith(_PREFIX)]
        for field, value in _describe(failure, message).items():
            text = json.dumps(value) if isinstance(value, list) else str(value)
            headers.append((_PREFIX + field, text.encode()))
        letter = {"value": message.value, "key": message.key, "headers": headers}
        try:
            if is_aiokafka:
                yield lambda: asyncio.wait_for(producer.send_and_wait(name, **letter), timeout)
            elif hasattr(producer, "produce"):
                _produce_with_confluent(producer, name, letter, timeout)
            else:
                producer.send(name, **letter).get(timeout=timeout)
        except Exception as exc:
            cause = exc if isinstance(exc, DeadLetterError) else type(exc).__name__
            raise DeadLetterError(
                f"the dead letter for {name} was not acknowledged ({cause}): the record is not "
                "done; do not commit its offset"
            ) from exc

    return _recoverer(produce, unless, awaited=is_aiokafka)


def _produce_with_confluent(
    producer: Any, topic: str, letter: dict[str, Any], timeout: float
) -> None:
    reports: list[Any] = []
    deadline = time.monotonic() + timeout
    is_queued = False
    while not reports:
        if time.monotonic() > deadline:
            raise DeadLetterError("no report in time" if is_queued else "the queue stayed full")
        try:
            if not is_queued:
                producer.produce(
                    topic, **letter, on_delivery=lambda error, _: reports.append(error)
                )
                is_queued = True
        except BufferError:
            pass  # polling makes room
        producer.poll(_POLL_INTERVAL)
    if reports[0] is not None:
        raise DeadLetterError(reports[0].name())


def dead_letter_collection(collection: Any, *, unless: Exceptions = ()) -> Recoverer:
    """Return a recoverer that stores the message once, with majority write concern."""
    letters = collection.with_options(write_concern=WriteConcern("majority"))

    def store(failure: Failure, message: Message) -> Steps[None]:
        fields = _describe(failure, message)
        position = {
            name: fields.pop(name, "") for name in ("group", "topic", "partition", "offset")
        }
        query = {"_id": {**position, "epoch": failure.key.epoch if failure.key else ""}}
        letter = {
            "at": dt.datetime.now(dt.UTC),
            "key": _storable(message.key),
            "value": _storable(message.value),
            "headers": [{"name": name, "value": _storable(data)} for name, data in message.headers],
            **fields,
        }
        with record(name="dead letter"):
            yield partial(letters.replace_one, query, letter, upsert=True)

    return _recoverer(store, unless, awaited=is_async(collection.database.client))


def _recoverer(
    deliver: Callable[[Failure, Message], Steps[None]], unless: Exceptions, *, awaited: bool
) -> Recoverer:
    def steps(failure: Failure) -> Steps[None]:
        if isinstance(failure.exception, unless):
            raise failure.exception
        if enclosing := current_record():
            enclosing.check_held()
        message = Message.of(failure.argument)
        message.check_serialized()
        yield from deliver(failure, message)
        cause = _class_of(failure.exception)
        _log.warning("%s/%d/%d is a dead letter: %s", *message.source, message.offset, cause)

    async def recover_async(failure: Failure) -> None:
        await run_async(steps(failure))

    return recover_async if awaited else lambda failure: run(steps(failure))


def _describe(failure: Failure, message: Message) -> dict[str, object]:
    exc = failure.exception
    fields = {
        "topic": message.topic,
        "partition": message.partition,
        "offset": message.offset,
        "timestamp": message.timestamp,
        "group": failure.key.group if failure.key else None,
        "reason": failure.reason,
        "exception": _class_of(exc),
        "cause": _class_of(exc.__cause__),
        "code": code_of(exc),
        "labels": [label for label in _LABELS if has_label(exc, label)],
        "executions": failure.execution,
        "writes": [_describe_write(write) for write in failure.writes],
    }
    return {name: value for name, value in fields.items() if value is not None}


def _describe_write(write: WriteView) -> dict[str, object]:
    fields = {**asdict(write), "outcome": write.outcome.value}
    fields["code"] = fields.pop("error_code")
    return fields


def _class_of(exc: BaseException | None) -> str | None:
    return None if exc is None else f"{module_name_of(type(exc))}.{type(exc).__qualname__}"


def _storable(data: object) -> object:
    return bytes(data) if isinstance(data, bytearray | memoryview) else data
