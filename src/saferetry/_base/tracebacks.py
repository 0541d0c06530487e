"""Following, shortening and printing a chain of exceptions."""

import traceback
from collections.abc import Awaitable, Iterator
from contextlib import suppress
from types import TracebackType

from saferetry._base.steps import Steps, run, run_async

_PACKAGE = "saferetry."

# How many of our frames `shorten` leaves: where we have raised an error, and in a whole chain.
_FRAMES_AT_ORIGIN = 4
_FRAMES_IN_CHAIN = 6


def chain_of(
    exc: BaseException, *, unrelated: BaseException | None = None
) -> Iterator[BaseException]:
    """Yield an exception, and then the others that its traceback would show before `unrelated`."""
    pending: list[BaseException | None] = [exc]
    seen = set() if unrelated is exc else {id(unrelated)}
    while pending:
        error = pending.pop()
        if error is None or id(error) in seen:
            continue
        seen.add(id(error))
        yield error
        pending.append(error.__cause__ if error.__suppress_context__ else error.__context__)
        if isinstance(error, BaseExceptionGroup):
            pending.extend(reversed(error.exceptions))


def shorten(exc: BaseException) -> None:
    """Remove saferetry's frames that have only passed an error on, also from its causes.

    All frames of the application and of other libraries stay. Of ours, the innermost stays, because
    it shows what saferetry was calling. If saferetry has raised the error, a few more do.
    """
    allowance = _FRAMES_IN_CHAIN
    for error in chain_of(exc):
        if isinstance(error, StopIteration) and error is not exc:
            continue  # `steps.run` tells by its frames whether our generators have replaced it
        entries = list(_entries_of(error))
        wanted = _FRAMES_AT_ORIGIN if entries and _is_ours(entries[-1]) else 1
        shortened = None
        for entry in reversed(entries):
            if _is_ours(entry):
                if not (wanted and allowance):
                    continue
                wanted -= 1
                allowance -= 1
            # A copy, because a future or a debugger may hold the original. A line may be unknown.
            line = entry.tb_lineno or 0
            shortened = TracebackType(shortened, entry.tb_frame, entry.tb_lasti, line)
        BaseException.with_traceback(error, shortened)  # a frozen dataclass refuses an assignment


def clear_drivers_frames(exc: BaseException) -> None:
    """Drop the variables of PyMongo's frames from an error that saferetry handles itself.

    One of those frames refers to the error. That cycle would keep the variables of all their
    callers, such as a batch of messages, until the garbage collector runs. The traceback still
    shows every line, and the application's frames keep their variables.
    """
    for error in (exc, exc.__cause__ or exc):  # not its context, which may be the application's
        for entry in _entries_of(error):
            if str(entry.tb_frame.f_globals.get("__name__")).startswith("pymongo."):
                with suppress(RuntimeError):  # the frame is still running
                    entry.tb_frame.clear()


class ShortTracebacks:
    """A context that applies `shorten` to an error on its way to the application.

    It is no `contextmanager`, which would put the original traceback back.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, exc: BaseException | None, _traceback: object) -> None:
        if exc is not None:
            shorten(exc)


def run_for_caller[T](steps: Steps[T], *, is_async: bool) -> T | Awaitable[T]:
    """Run steps whose error goes to the application, with a short traceback."""
    if is_async:
        return _run_for_async_caller(steps)
    with ShortTracebacks():
        return run(steps)


async def _run_for_async_caller[T](steps: Steps[T]) -> T:
    with ShortTracebacks():
        return await run_async(steps)


def handlers_frames(exc: BaseException) -> TracebackType | None:
    """Return a traceback without saferetry's leading frames, unless it has no others."""
    return next((each for each in _entries_of(exc) if not _is_ours(each)), exc.__traceback__)


def format_frames(exc: BaseException, *, is_handlers: bool) -> str:
    """Return a chain's types and stack frames, without the texts, which may contain user data.

    If the error is a handler's, its traceback is shortened, and begins in the application's code.
    """
    if is_handlers:
        shorten(exc)
    parts = []
    for error in chain_of(exc):
        frames = handlers_frames(error) if is_handlers else error.__traceback__
        parts.append(f"{type(error).__name__}\n{''.join(traceback.format_tb(frames))}")
    return "caused by ".join(parts).rstrip()


def _entries_of(exc: BaseException) -> Iterator[TracebackType]:
    """Yield the entries of a traceback, outermost first."""
    entry = exc.__traceback__
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _is_ours(entry: TracebackType) -> bool:
    module = entry.tb_frame.f_globals.get("__name__")
    return isinstance(module, str) and module.startswith(_PACKAGE)
