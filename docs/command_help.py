"""An MkDocs hook that appends each command's help to command-line.md."""

import re

import typer
from mkdocs.structure.pages import Page
from typer.cli import get_docs_for_click

from saferetry._tools.cli.main import app


def on_page_markdown(markdown: str, *, page: Page, **_: object) -> str:
    """Return a page's text, with the help if it is the page of the command line."""
    if page.file.src_uri != "command-line.md":
        return markdown
    group = typer.main.get_group(app)
    text = get_docs_for_click(obj=group, ctx=typer.Context(group), name="saferetry")
    # The table of contents replaces the lists of commands, whose summaries are cut off.
    text = re.sub(r"^\*\*Commands\*\*:\n\n(\* .*\n)+", "", text, flags=re.MULTILINE)
    text = re.sub(r"^\* `--help.*\n", "", text, flags=re.MULTILINE)
    text = re.sub(r"^\*\*Options\*\*:\n\n(?!\* )", "", text, flags=re.MULTILINE)
    return f"{markdown}\n#{text}"  # the page has a title already
