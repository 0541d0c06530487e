"""Direct calls of a topic's handler, from a test, with a stub in place of a Kafka message."""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from saferetry._identity.call import CallIdentity
from saferetry._identity.messages import message_of


def identify_stub(app: str, handler: str, arguments: Mapping[str, object]) -> CallIdentity | None:
    """Return a new identity if the message has no offset by which to recognise a redelivery."""
    argument = next(iter(arguments.values()), None)
    if isinstance(argument, list | tuple) and argument:
        argument = argument[0]
    message = message_of(argument)
    # A `unittest.mock.Mock` has every field, but not their types.
    if message is not None and isinstance(message.content["timestamp"], int | float | None):
        return None
    return CallIdentity(app, handler, uuid.uuid4().hex, is_message=True)
