"""Lays out text in columns, by its width in terminal cells.

Rich's tables take over a millisecond for a few rows, which is too slow for thousands of calls or
messages. The text has been escaped, so it has no line breaks or tabs.
"""

import re
from collections.abc import Sequence
from itertools import zip_longest

from rich.cells import cell_len, chop_cells

GAP = "  "
_WORD_WITH_SPACES = re.compile(r" *[^ ]+ *")


def width_of(text: str) -> int:
    """Return the number of cells that a text takes. A CJK character takes two."""
    return len(text) if text.isascii() else cell_len(text)


def widths_of(rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the width of each column's widest value."""
    return [max(map(width_of, column)) for column in zip(*rows, strict=True)]


def narrowed(widths: Sequence[int], total: int) -> list[int]:
    """Return widths that fit into `total` cells with their gaps. The widest columns give way."""
    room = total - len(GAP) * (len(widths) - 1)
    result = [min(width, room) for width in widths]
    while sum(result) > room:
        result[result.index(max(result))] -= 1
    return result


def lines_of(row: Sequence[str], widths: Sequence[int]) -> list[str]:
    """Return a row's lines. A value that is wider than its column continues on the next line."""
    folded = map(fold, row, widths, strict=True)
    return [
        GAP.join(map(_pad, parts, widths, strict=True)).rstrip()
        for parts in zip_longest(*folded, fillvalue="")
    ]


def fold(text: str, width: int) -> list[str]:
    """Split a value between words. A word that is too long for any line begins a new one."""
    if width_of(text) <= width:
        return [text]
    lines = [""]
    for word in _WORD_WITH_SPACES.findall(text):
        if width_of((lines[-1] + word).rstrip()) <= width:
            lines[-1] += word
            continue
        if not lines[-1]:
            lines.pop()
        lines += chop_cells(word, width) if width_of(word.rstrip()) > width else [word]
    return [line.rstrip() for line in lines]


def _pad(text: str, width: int) -> str:
    return text + " " * (width - width_of(text))
