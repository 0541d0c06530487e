"""Finds decorators above `@app.topic`, which the consumer does not call.

The handler's name in its module shows what has become of it. Where that says nothing, as for a
local function or a wrapper without `functools.wraps`, the line of our decorator tells whether it
is the first one. That alone is a guess, because the line above may only register the handler.
"""

import inspect
from collections.abc import Callable
from types import FrameType
from weakref import WeakKeyDictionary

from saferetry._base.objects import dict_of
from saferetry._base.warn_once import warn_once
from saferetry._handlers.idempotency.decorated import DecoratedFunction
from saferetry._handlers.identity.definitions import module_of
from saferetry._worker.consumer.topic import Topic
from saferetry.errors import ConfigurationError

_Function = Callable[..., object]

# It holds bare functions, because one can have an `@app.topic` for each of several topics.
_has_line_above: WeakKeyDictionary[_Function, bool] = WeakKeyDictionary()


class TopicFunction(DecoratedFunction):
    """The result of `@app.topic`."""


def note_decoration(function: _Function, caller: FrameType) -> None:
    """Note where `@app.topic` stands. Of several, the uppermost is applied last, and counts."""
    bare = inspect.unwrap(function)
    if not inspect.isfunction(bare) or bare.__code__ not in caller.f_code.co_consts:
        return
    first_line = bare.__code__.co_firstlineno  # that of its first decorator
    last_line = max(line or 0 for _, _, line in bare.__code__.co_lines())
    _has_line_above[bare] = first_line < caller.f_lineno < last_line


def check_upper_decorator(topic: Topic) -> None:
    """Refuse a wrapper that the topic's messages bypass, and warn once of what may be one.

    Raises:
        ConfigurationError: a decorator above the uppermost `@app.topic` has wrapped the handler.
    """
    function = topic.handler.function
    bare = inspect.unwrap(function)
    if not inspect.isfunction(bare):
        return
    problem = (
        f"{topic.handler.origin} has a decorator above @app.topic({topic.name!r}), which the "
        "consumer does not call. If it is meant for the messages, move it below, where it must use "
        "functools.wraps. Never move one that retries or catches errors, because a failed try's "
        "writes would commit: replace it with retry_on=(...) or dead_letters=..."
    )
    is_wrapped = _is_wrapped(function, bare)
    has_line_above = _has_line_above.get(bare, False)
    if is_wrapped and has_line_above:
        raise ConfigurationError(
            f"{problem} If it is only for your own calls, apply it under another name"
        )
    is_suspect = has_line_above if is_wrapped is None else is_wrapped
    if is_suspect:
        warn_once(bare, "%s", problem)


def _is_wrapped(function: _Function, bare: _Function) -> bool | None:
    """Return whether the handler's name leads to a wrapper, or None if it says nothing."""
    outermost, *inner_names = function.__qualname__.split(".")
    named = module_of(function).get(outermost)
    for name in inner_names:
        named = dict_of(named).get(name)
    while isinstance(named, TopicFunction | staticmethod):
        named = named.__wrapped__
        if named is function:
            return False
    if inspect.isfunction(named) and inspect.unwrap(named) is bare:
        return isinstance(inspect.unwrap(named, stop=_is_topic_function), TopicFunction)
    return None


def _is_topic_function(layer: object) -> bool:
    return isinstance(layer, TopicFunction)
