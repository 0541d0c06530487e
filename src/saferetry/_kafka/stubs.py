"""Direct calls of a topic's handler, from a test, with a stub in place of a Kafka message."""

from __future__ import annotations

from collections.abc import Mapping

from saferetry._identity.messages import message_of


def is_stub(arguments: Mapping[str, object]) -> bool:
    """Return whether the message lacks the fields by which a redelivery is recognised."""
    argument = next(iter(arguments.values()), None)
    if isinstance(argument, list | tuple) and argument:
        argument = argument[0]
    message = message_of(argument)
    # A `unittest.mock.Mock` has every field, but not their types.
    return message is None or not isinstance(message.content["timestamp"], int | float | None)
