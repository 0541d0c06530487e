"""Render `Example:` sections of docstrings as code; griffe treats them as prose."""

import re
from textwrap import dedent, indent
from typing import Any

import griffe


class ExamplesAsCode(griffe.Extension):
    """Wraps the body of each `Example:` section in a Python code fence."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Rewrite an object's docstring before griffe parses it."""
        if obj.docstring:
            obj.docstring.value = re.sub(
                r"^Example:\n((?: {4}.*\n?|\n)+)", _fenced, obj.docstring.value, flags=re.MULTILINE
            )


def _fenced(found: re.Match[str]) -> str:
    return "Example:\n" + indent(f"```python\n{dedent(found[1]).strip()}\n```\n", "    ")
