"""The signal handlers of `App.run`, which a forked process must not inherit."""

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType

_Handler = Callable[[int, FrameType | None], object] | int

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_STANDARD_ERROR = 2  # `sys.stderr` may have been replaced by something without a descriptor

_replaced: dict[signal.Signals, _Handler] = {}
_masks_before_fork: dict[int, Iterable[int]] = {}  # by thread


@contextmanager
def stop_on_signals(
    stop: Callable[[], None], interrupt: Callable[[], None] | None = None
) -> Iterator[None]:
    """Make SIGTERM call `stop`, and SIGINT `interrupt` or else `stop`.

    Python allows this only in the main thread. The blocks can be nested. A forked process gets the
    handlers from before the outermost one.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    # None stands for a handler that was not installed from Python.
    previous = {number: signal.getsignal(number) or signal.SIG_DFL for number in _STOP_SIGNALS}
    is_outermost = not _replaced
    try:
        if is_outermost:
            _replaced.update(previous)
        signal.signal(signal.SIGTERM, _handler_for(stop))
        signal.signal(signal.SIGINT, _handler_for(interrupt or stop))
        yield
    finally:
        if is_outermost:
            _restore_handlers()
        elif _replaced:  # a forked process has restored them already
            for number, handler in previous.items():
                signal.signal(number, handler)


def print_stacks_on_signal() -> None:
    """Make SIGUSR1 print every thread's stack, unless the process has another use for it.

    The handler is written in C, so it also runs while a thread is stuck and holds the GIL.
    """
    if hasattr(signal, "SIGUSR1") and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
        import faulthandler  # noqa: PLC0415 - a subinterpreter cannot load it

        faulthandler.register(signal.SIGUSR1, _STANDARD_ERROR, all_threads=True)


def _handler_for(action: Callable[[], None]) -> _Handler:
    """Return a signal handler that acts only in this process.

    If Python's fork hooks did not run, it restores the child's handlers itself. `reset_after_fork`
    cannot do that, because only the main thread may set a handler.
    """
    process_id = os.getpid()
    originals = _replaced.copy()

    def handle(number: int, _frame: FrameType | None) -> None:
        if os.getpid() == process_id:
            action()
        else:
            signal.signal(number, originals[signal.Signals(number)])
            signal.raise_signal(number)

    return handle


def _restore_handlers() -> None:
    for number, handler in _replaced.copy().items():
        signal.signal(number, handler)
    _replaced.clear()


def _block_signals() -> None:
    """Hold signals back during a fork. Python discards those that reach a child that early."""
    if _replaced:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        _masks_before_fork[threading.get_ident()] = mask


def _unblock_signals() -> None:
    if (mask := _masks_before_fork.pop(threading.get_ident(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_child() -> None:
    """Let a child, such as a `multiprocessing.Pool`'s, be terminated: it has no run to stop."""
    _restore_handlers()
    _unblock_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_child
    )
