"""Recognises an envelope: a user's object that counts as a Kafka message, and may hold more.

It has a message in `raw_message`, or a message's six fields. Like any message it is not copied,
because it may refer to its consumer. Its other fields are therefore reset in place, with the
containers and models in them. Any other member may be a service, and is left alone.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container
from types import SimpleNamespace
from typing import Any

from bson import SON

from saferetry._base.objects import CONTAINERS, is_instance, module_name_of
from saferetry._client.driver.topology import namespace_of
from saferetry._engine.objects.object_states import ObjectState, add_states
from saferetry._frameworks.questions import is_frameworks_message
from saferetry._handlers.identity.messages import is_consumer, is_library_class, message_of, unwrap
from saferetry._handlers.identity.polled_batch import is_wrapped_batch
from saferetry._values.models import is_model
from saferetry._values.serialization import LEAF_TYPES

_CONTAINER_CLASSES = (*CONTAINERS, Counter, OrderedDict, defaultdict, SON)
_CONCURRENCY_MODULES = ("_queue", "_thread", "asyncio", "queue", "threading")


def is_envelope(value: Any) -> bool:
    kind: type = type(value)
    if (
        is_library_class(kind)
        or is_frameworks_message(value)
        or is_instance(value, "unittest.mock", "NonCallableMock")
    ):
        return False
    if message_of(value) is None:
        return is_wrapped_batch(value)
    # An object with a message's methods stands in for one, as a tracing library's proxy does.
    return value.__class__ is kind and (unwrap(value) is not value or not callable(value.topic))


def save_envelope(
    envelope: object, states: dict[int, ObjectState], saved_elsewhere: Container[int]
) -> None:
    """Add the states of an envelope and of the data in it, except for its message's key and value.

    Args:
        envelope: the object to save.
        states: receives the states, by `id`. Envelopes that share a member save it only once.
        saved_elsewhere: the `id` of each object that the caller resets in another way.
    """
    message = message_of(envelope)
    parts = () if message is None else (unwrap(envelope), message.key, message.value)
    of_message = set(map(id, parts))

    def is_own_data(member: object) -> bool:
        if member is envelope:
            return True
        if id(member) in of_message or id(member) in saved_elsewhere:
            return False
        kind = type(member)
        if kind is SimpleNamespace or is_model(member):
            return not looks_like_service(member)
        return kind in _CONTAINER_CLASSES or issubclass(kind, tuple)

    add_states(states, [envelope], is_own_data)


def looks_like_service(model: object) -> bool:
    """Return whether a model is probably shared with other threads or tasks."""
    return any(map(_belongs_to_service, ObjectState.of(model).members()))


def _belongs_to_service(member: object) -> bool:
    kind = type(member)
    if kind in LEAF_TYPES:
        return False
    is_for_concurrency = module_name_of(kind).partition(".")[0] in _CONCURRENCY_MODULES
    return is_for_concurrency or is_consumer(member) or namespace_of(member) is not None
