"""The contributors' pages name only files and folders that exist."""

import re

import pytest

from tests.support.manual import ROOT

PAGES = [ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs/contributing").glob("*.md"))]
FOLDERS = ("src", "tests", "benchmarks", "docs", "examples", ".ci", ".github")
# A module or a folder in backticks, or any path into the source or the tests, as in a command.
PATH = re.compile(r"(?<=`)\w[\w/]*(?:\.py|/)(?=`)|\b(?:src|tests)/[\w/]+(?:\.\w+)?(?![\w/*])")


@pytest.fixture(scope="module")
def endings():
    """Every ending of every path, because a page may give a path from the folder in question."""
    paths = [path for folder in FOLDERS for path in (ROOT / folder, *(ROOT / folder).rglob("*"))]
    names = [path.relative_to(ROOT).parts for path in paths]
    return {"/".join(parts[start:]) for parts in names for start in range(len(parts))}


def test_each_path_on_the_contributors_pages_exists(endings):
    named = {
        (page.name, path.rstrip("/"))
        for page in PAGES
        for path in PATH.findall(page.read_text(encoding="utf-8"))
    }
    assert ("architecture.md", "tests/client") in named
    assert {(page, path) for page, path in named if path not in endings} == set()
