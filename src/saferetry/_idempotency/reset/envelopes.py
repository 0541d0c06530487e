"""Recognises an envelope: a user's object that counts as a Kafka message, and may hold more.

It has a message in `raw_message`, or a message's six fields. Like any message it is not copied,
because it may refer to its consumer. Its other fields are therefore reset one by one.
"""

from __future__ import annotations

from typing import Any

from saferetry._idempotency.reset.object_states import ObjectState
from saferetry._identity.messages import is_library_class, message_of, unwrap
from saferetry._identity.polled_batch import is_wrapped_batch
from saferetry._values.models import is_instance
from saferetry._values.serialization import LEAF_TYPES


def is_envelope(value: Any) -> bool:
    kind: type = type(value)
    if (
        is_library_class(kind)
        or is_instance(value, "faststream.message", "StreamMessage")
        or is_instance(value, "unittest.mock", "NonCallableMock")
    ):
        return False
    if message_of(value) is None:
        return is_wrapped_batch(value)
    # An object with a message's methods stands in for one, as a tracing library's proxy does.
    return value.__class__ is kind and (unwrap(value) is not value or not callable(value.topic))


def own_members(envelope: object, state: ObjectState) -> list[object]:
    """Return the mutable data in an envelope, without what is saved as part of its message."""
    message = message_of(envelope)
    parts = () if message is None else (unwrap(envelope), message.key, message.value)
    return [
        member
        for member in state.members()
        if type(member) not in LEAF_TYPES
        and not callable(member)  # the copy of a callback, such as `ack`, would act on a copy
        and id(member) not in map(id, parts)
    ]
