"""Shared helpers live in modules of their own, so a change to one test file breaks no other."""

import re

from tests.support.manual import ROOT

IMPORT = re.compile(r"^ *(?:from tests\S* import (?:\([^)]*\)|.*)|import tests\..*)", re.MULTILINE)
# These run other files' whole tests again.
EXEMPT = (
    "tests/compatibility/test_",  # on a later release's data; they are frozen
    "tests/handlers/idempotency/test_privileges.py",  # as a user with few privileges
)


def test_nothing_imports_from_a_test_file():
    imports = [
        (name, statement)
        for file in [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
        if not (name := file.relative_to(ROOT).as_posix()).startswith(EXEMPT)
        for statement in IMPORT.findall(file.read_text(encoding="utf-8"))
    ]
    assert imports
    assert [(name, text) for name, text in imports if re.search(r"\btest_", text)] == []
