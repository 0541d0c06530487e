"""The application's declaration that its writes may run twice."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

is_guard_off = ContextVar("saferetry_guard_off", default=False)


@contextmanager
def repeatable() -> Iterator[None]:
    """Declare that the writes in this block may run twice.

    The client neither refuses them as the repetition of a failed bulk or multi-document write, nor
    remembers them if they fail. Its own retries do not change. The block also covers the tasks that
    start in it, but no other task or thread. Async code uses a plain `with` too.

    Example:
        with saferetry.repeatable():
            db.pages.update_many({"site": site}, {"$inc": {"crawls": 1}})
    """
    with is_guard_off.set(True):
        yield
