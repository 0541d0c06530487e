"""Everything that commands print. Results go to standard output, and remarks to standard error.

Keys, payloads and error texts are users' data. So all text is escaped here.
"""

import json
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest

import typer
from rich.cells import cell_len, chop_cells, set_cell_size

from saferetry._error_details import escape_unprintable
from saferetry._tools.cli import columns

WIDTH = 80
_CUT = "..."
_CLEAR_SCREEN = "\x1b[2J\x1b[H"
_MIN_COLUMN_WIDTH = 8


def escape(value: object) -> str:
    """Return a value as one line without control characters. None becomes a dash."""
    if value is None:
        return "-"
    text = value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)
    return escape_unprintable(text)


def say(text: str = "", *, indent: int = 0) -> None:
    """Print a paragraph, wrapped between words."""
    typer.echo(_wrap(text, indent))


def note(text: str) -> None:
    """Print a paragraph that is not part of the result to standard error."""
    typer.echo(_wrap(text, 0), err=True)


def verbatim(text: str, *, indent: int = 0, err: bool = False) -> None:
    """Print lines without wrapping them: a payload, a traceback, or a command to copy."""
    for line in text.removesuffix("\n").split("\n"):
        typer.echo(" " * indent + escape(line), err=err)


def new_screen() -> None:
    """Clear a terminal for the next round of a repeated report. Elsewhere, leave an empty line."""
    typer.echo(_CLEAR_SCREEN if sys.stdout.isatty() else "\n", nl=False)


def print_json(value: object, *, indent: int | None = None) -> None:
    """Print JSON in ASCII, by default on one line. Other types than JSON's become strings."""
    typer.echo(json.dumps(value, indent=indent, default=str))


def fields(values: Mapping[str, object], *, label_width: int = 0) -> None:
    """Print the labelled values of one thing below each other."""
    labels = [escape(label) for label in values]
    label_width = max([label_width, *map(columns.width_of, labels)])
    value_width = WIDTH - label_width - len(columns.GAP)
    lines = []
    for label, value in zip(labels, values.values(), strict=True):
        start = set_cell_size(label, label_width)
        for part in columns.fold(escape(value), value_width):
            lines.append(f"{start}{columns.GAP}{part}".rstrip())
            start = " " * label_width
    typer.echo("\n".join(lines))


def table(
    headers: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    shorten: str | None = None,
    details: Sequence[str | None] = (),
) -> None:
    """Print aligned columns within `WIDTH`, or nothing if there are no rows.

    Args:
        headers: the columns' titles.
        rows: a value for each column. One that is too long continues on the next line.
        shorten: the title of the column that gives way first, and whose values are cut instead.
        details: for each row, a text to print below it, which is cut to one line.
    """
    cells = [[escape(value) for value in row] for row in rows]
    if not cells:
        return
    if shorten is not None:
        _shorten_column(headers, cells, headers.index(shorten))
    widths = columns.narrowed(columns.widths_of([headers, *cells]), WIDTH)
    lines = columns.lines_of(headers, widths)
    for row, detail in zip_longest(cells, details):
        lines += columns.lines_of(row, widths)
        if detail:
            lines.append(_cut(columns.GAP + escape(detail), WIDTH))
    typer.echo("\n".join(lines))


def _shorten_column(headers: Sequence[str], cells: list[list[str]], index: int) -> None:
    """Cut a column's values to the room that the other columns leave."""
    widths = columns.widths_of([headers, *cells])
    others = sum(widths) - widths[index] + len(columns.GAP) * (len(widths) - 1)
    for row in cells:
        row[index] = _cut(row[index], max(WIDTH - others, _MIN_COLUMN_WIDTH))


def _cut(text: str, width: int) -> str:
    return text if cell_len(text) <= width else set_cell_size(text, width - len(_CUT)) + _CUT


def _fold(text: str, width: int) -> list[str]:
    """Split text into lines of at most `width` terminal cells, between words where possible."""
    if cell_len(text) <= width:
        return [text]
    lines = textwrap.wrap(text, width, break_on_hyphens=False)
    return [part for line in lines for part in chop_cells(line, width)]


def _wrap(text: str, indent: int) -> str:
    return "\n".join(" " * indent + line for line in _fold(escape(text), WIDTH - indent))
