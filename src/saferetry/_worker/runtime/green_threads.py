"""Processes in which gevent or eventlet has replaced threads with greenlets.

There, a call that waits inside a C library such as librdkafka holds up every other greenlet.
"""

import _thread
import inspect
import sys
from collections.abc import Callable


def has_green_threads() -> bool:
    """Return whether a library has replaced the interpreter's threads."""
    return not inspect.isbuiltin(_thread.get_ident)


def call_blocking[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that waits in C code. Under gevent, it runs in a native thread meanwhile."""
    gevent = sys.modules.get("gevent")
    if gevent is None or not has_green_threads():
        return function(*args, **kwargs)

    results: list[T] = []
    errors: list[BaseException] = []  # gevent would print them

    def record_outcome() -> None:
        try:
            results.append(function(*args, **kwargs))
        except BaseException as exc:  # noqa: BLE001 - raised in the caller
            errors.append(exc)

    gevent.get_hub().threadpool.apply(record_outcome)
    if errors:
        raise errors.pop()
    return results.pop()
