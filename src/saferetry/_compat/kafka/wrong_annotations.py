"""Recognizes a topic handler of release 0.3 that takes the message, whatever its annotation says.

Programs that use nothing deprecated load this too. So it must patch nothing, and import no other
part of `_compat` than `argument_flow`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from saferetry._base.signatures import closure_of
from saferetry._compat.kafka.argument_flow import (
    ARGUMENT,
    ITEM,
    KNOWS_INTERPRETER,
    ArgumentFlow,
    flow_of,
)
from saferetry._consumer.typed_message import Message

_RAW_MESSAGE_METHODS = ("error", "latency", "leader_epoch")  # those that `Message` lacks


def takes_message(layers: Iterable[Any], attributes: Iterable[str], *, batch: bool) -> bool | None:
    """Return whether the code needs the message, or None if it cannot be read on this Python.

    Args:
        layers: The decorators' wrappers from the outermost inwards, and then the handler.
        attributes: Those of the type that the annotation declares.
        batch: Whether the handler gets a list.
    """
    if not KNOWS_INTERPRETER:
        return None
    for function in layers:
        flow = flow_of(function.__code__)
        if _calls_message_method(flow, function, batch=batch):
            return True
        if _converts_argument(flow, function):
            return not _uses_argument_as_value(flow, attributes)
    return False


def _calls_message_method(flow: ArgumentFlow, function: Any, *, batch: bool) -> bool:
    """Return whether a function contains `message.value()`."""
    code = function.__code__
    parameter = code.co_varnames[: min(code.co_argcount, 1)]  # even if it was assigned to
    messages = (ITEM,) if batch else (ARGUMENT, *parameter)
    return any((f"{message}.value", None) in flow.calls for message in messages)


def _converts_argument(flow: ArgumentFlow, wrapper: Any) -> bool:
    """Return whether a decorator calls the function with something other than what it got."""
    if not hasattr(wrapper, "__wrapped__"):
        return False
    names = {name for name, x in closure_of(wrapper).items() if x is wrapper.__wrapped__}
    return any(callee in names and first not in (ARGUMENT, None) for callee, first in flow.calls)


def _uses_argument_as_value(flow: ArgumentFlow, attributes: Iterable[str]) -> bool:
    """Return whether a function reads one of these attributes that a message lacks."""
    names = {
        name
        for name in attributes
        if not hasattr(Message, name) and name not in _RAW_MESSAGE_METHODS
    }
    return any(f"{owner}.{name}" in flow.attributes for owner in (ARGUMENT, ITEM) for name in names)
