"""Explains what becomes of several items at one position of a batch.

A position has one record, so the handler gets only its first item. That is right for a message
that was polled twice, but it loses data if a stream processor has split the message into rows.
If the items are not compared, the two cases look alike, because a deserializer may add the time
to each copy of a message. But rows follow each other, whereas a consumer that polls again goes back
in its partition. So a difference is an error for neighbours, and otherwise cause for a warning.
"""

from contextlib import suppress

from saferetry._base.warn_once import warn_once
from saferetry._handlers.identity.canonical import encode_message
from saferetry._handlers.identity.fingerprint import MessageMark
from saferetry._handlers.identity.messages import MessageIdentity
from saferetry._handlers.identity.polled_batch import PolledBatch

SPLIT_MESSAGE_REMEDY = (
    "If you split each message into several items, pass one object for each offset, which holds "
    "all of its items"
)


def explain_different_marks(position: str, first: MessageMark, other: MessageMark) -> str:
    """Return the text of the error for two items that do not count as copies of one message."""
    remedy = (
        "If a deserializer adds values of its own, such as the time, add them in the handler"
        if first.timestamp == other.timestamp
        else "If they come from two clusters, give the newer one's messages a handler of their own"
    )
    items = "two different messages"
    if first == other:
        items = "two items that may differ"
        remedy += ". If it returns objects without `==`, define that, or decode in the handler"
    return f"the batch has {items} at {position}. {SPLIT_MESSAGE_REMEDY}. {remedy}"


def is_further_row(batch: PolledBatch, index: int) -> bool:
    """Return whether an item has the position of the one before it, but may have other content."""
    previous, message = batch.messages[index - 1 : index + 1]
    if previous is None or message is None or previous.position != message.position:
        return False
    return not _is_copy(message, previous)


def warn_of_dropped_items(app: str, handler: str, batch: PolledBatch) -> None:
    """Warn, once for each handler, if an item differs from the first one at its position.

    Call this before the handler runs, because it may change the item that it gets.
    """
    for message in filter(None, batch.messages):
        first = batch.messages[batch.index_of[message.position]]
        if first is not None and not _is_copy(message, first):
            warn_once(
                (app, handler),
                "%s: the batch has several items at %s that seem to differ, and the handler gets "
                "only the first. %s, or the others are lost. If the message was only polled "
                "twice, nothing is lost. This is logged once for each handler",
                handler,
                message.position,
                SPLIT_MESSAGE_REMEDY,
            )
            return


def _is_copy(message: MessageIdentity, first: MessageIdentity) -> bool:
    """Return whether two items are known to be equal."""
    if message is first:
        return True
    # Either comparison may run the user's code, whose error must not fail the call.
    with suppress(Exception):  # the encoding matches NaN too, unlike `==`
        return encode_message(message) == encode_message(first)
    with suppress(Exception):  # an array has no truth value
        return message == first
    return False
