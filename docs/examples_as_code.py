"""Shows the `Example:` of a docstring as code on the API page; griffe takes it for text."""

import re
from textwrap import dedent, indent
from typing import Any

import griffe


class ExamplesAsCode(griffe.Extension):
    """Puts a fence around each."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Change the docstring before it is read."""
        if obj.docstring:
            obj.docstring.value = re.sub(
                r"^Example:\n((?: {4}.*\n?|\n)+)", _fenced, obj.docstring.value, flags=re.MULTILINE
            )


def _fenced(found: re.Match[str]) -> str:
    return "Example:\n" + indent(f"```python\n{dedent(found[1]).strip()}\n```\n", "    ")
