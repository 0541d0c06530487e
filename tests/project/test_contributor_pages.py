"""The files to which the contributors' pages send a reader exist."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "src/saferetry"
PAGES = ROOT / "docs/contributing"


def files_in(text):
    return re.findall(r"`([\w/]+\.py)`", text)


def rules():
    """Return the cells of each row under "Where each rule lives"."""
    page = (PAGES / "architecture.md").read_text(encoding="utf-8")
    section = page.split("## Where each rule lives\n")[1].split("\n## ")[0]
    _header, *rows = re.findall(r"^\| (.+) \|$", section, re.MULTILINE)
    assert rows
    return [row.split(" | ") for row in rows]


def test_each_rule_names_test_files_that_exist():
    for rule, _source, tests in rules():
        assert files_in(tests), rule
        assert [name for name in files_in(tests) if not (ROOT / "tests" / name).is_file()] == []


def test_each_rule_names_source_files_that_exist():
    for rule, source, _tests in rules():
        assert files_in(source), rule
        folder = SOURCE
        for name in files_in(source):
            # A name is relative to the package, or else to the folder of the previous file.
            path = SOURCE / name if (SOURCE / name).is_file() else folder / name
            assert path.is_file(), rule
            folder = path.parent


def test_the_glossary_names_source_files_that_exist():
    names = files_in((PAGES / "glossary.md").read_text(encoding="utf-8"))
    assert names
    assert [name for name in names if not (SOURCE / name).is_file()] == []


def test_the_design_names_modules_and_tests_that_exist():
    page = (PAGES / "design.md").read_text(encoding="utf-8")
    names = re.findall(r"[\w/]+(?:\.py|/)(?=`)", page)
    assert names
    missing = [name for name in names if not ((SOURCE / name).exists() or (ROOT / name).exists())]
    assert missing == []


def test_each_mechanism_of_the_design_names_a_module_and_a_test():
    page = (PAGES / "design.md").read_text(encoding="utf-8")
    mechanisms = re.findall(r"^### (.+?)\n(.*?)(?=^##|\Z)", page, re.MULTILINE | re.DOTALL)
    assert mechanisms
    for title, text in mechanisms:
        assert any((SOURCE / name).is_file() for name in files_in(text)), title
        assert any(name.startswith("tests/") for name in files_in(text)), title


def test_the_table_of_suites_names_tests_that_exist():
    page = (PAGES / "how-it-is-tested.md").read_text(encoding="utf-8")
    section = page.split("## The suites\n")[1].split("\n## ")[0]
    names = re.findall(r"`([\w/]+(?:\.py|/))`", section.split("|---|\n")[1])
    assert names
    assert [name for name in names if not (ROOT / "tests" / name).exists()] == []
