"""Keeps a new thread from inheriting the call in which it happens to be started.

With `sys.flags.thread_inherit_context`, the default of free-threaded Python 3.14, a thread begins
with a copy of its starter's context. A shared pool starts its threads during some `submit`, so they
would run all later work in that caller's transaction, deadline or `repeatable` block.

Within a thread, an inherited context looks like one that was passed on purpose. Only `Thread.start`
can tell them apart: it is where the context is inherited, and it leaves any other alone.
"""

import sys
import threading
from collections.abc import Callable
from contextvars import Context, copy_context

# Begins the name of each of saferetry's context variables, which a test checks.
VARIABLE_PREFIX = "saferetry_"


def isolate_new_threads() -> None:
    """Patch `Thread.start` if threads inherit contexts. They still inherit others' variables."""
    if getattr(sys.flags, "thread_inherit_context", False):
        from wrapt import wrap_function_wrapper  # noqa: PLC0415 - other clients do not need it

        wrap_function_wrapper(threading.Thread, "start", _start)


def _start(
    original: Callable[..., None],
    _thread: threading.Thread,
    args: tuple[object, ...],
    kwargs: dict[str, object],
) -> None:
    _context_without_our_variables().run(original, *args, **kwargs)


def _context_without_our_variables() -> Context:
    context = Context()  # a variable cannot be removed from a copy
    for variable, value in copy_context().items():
        if not variable.name.startswith(VARIABLE_PREFIX):
            context.run(variable.set, value)
    return context
