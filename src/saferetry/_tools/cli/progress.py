"""Shows the progress of long work on standard error, if that is a terminal."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import batched, islice

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeRemainingColumn,
)


def new_display(*, redirects_output: bool = False) -> Progress:
    """Return a display that has not started, and that vanishes when it stops.

    Args:
        redirects_output: show standard output above the display, even if that is piped. It suits
            what a handler prints, but never a command's results.
    """
    console = Console(stderr=True)
    return Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        console=console,
        transient=True,
        redirect_stdout=redirects_output,
        disable=not console.is_terminal,
    )


@contextmanager
def counting(description: str, total: int | None = None) -> Iterator[Callable[[int], None]]:
    """Show a count during a block that prints nothing, and provide a function that adds to it."""
    with new_display() as display:
        display.console.show_cursor()  # a killed process would leave it hidden
        yield partial(display.advance, display.add_task(description, total=total))


def in_batches[T](
    description: str, items: Sequence[T], length: int, change: Callable[[Sequence[T]], int]
) -> int:
    """Pass items to `change` in batches of a length, and return the sum of what it returns."""
    changed = 0
    with counting(description, len(items)) as advance:
        for batch in batched(items, length, strict=False):
            changed += change(batch)
            advance(len(batch))
    return changed


def while_finding[T](
    description: str, find: Callable[[Callable[[int], None]], Iterator[T]], total: int | None = None
) -> Iterator[T]:
    """Yield results that the caller prints, and show a count until they would overwrite it.

    Args:
        description: what is counted.
        find: takes the function that adds to the count, and yields the results.
        total: the final count, if it is known.
    """
    with counting(description, total) as advance:
        results = find(advance)
        if sys.stdout.seekable():  # a file, whereas a pipe's reader may print to the terminal
            yield from results
            return
        first = list(islice(results, 1))
    yield from first
    yield from results
