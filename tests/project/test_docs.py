"""Run the documentation's examples, and check its links and tables against the code."""

from __future__ import annotations

import json
import logging
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import fields
from pathlib import Path
from typing import get_args

import pytest

from saferetry import Settings, errors, events
from saferetry._tools.demo import demo
from tests.conftest import RawClient
from tests.support import Mongod, eventually
from tests.support.broker import Broker
from tests.support.manual import BLOCK, ROOT

PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
# These need several terminals, and have their own tests.
WALKTHROUGHS = ("tutorial.md", "consumer.md", "endpoint.md")
PAGES_WITH_EXAMPLES = [
    page for page in PAGES if "```python" in page.read_text() and page.name not in WALKTHROUGHS
]
REFERENCE = (ROOT / "docs/reference.md").read_text(encoding="utf-8")
API = (ROOT / "docs/api.md").read_text(encoding="utf-8")
# A shell command, followed by its expected output.
COMMAND = re.compile(r"^\$ (.+)\n((?:[^$\n].*\n)*)", re.MULTILINE)
WORKER = re.compile(r"saferetry run (\w+):.*\n")
QUERY = re.compile(r"^db\.(\w+)\.(\w+)\((.*)\)$", re.MULTILINE)
MONGOSH = {"find": "find_one", "deleteOne": "delete_one"}
CITED_PATH = re.compile(r"(?<![\w/])(?:\.\./)*(docs/[\w/-]+\.md)(?:#([\w-]+))?")
CITED_TITLE = re.compile(r'"([^"\n]+)" in the manual|manual\'s (?:page|section) "([^"\n]+)"')


class ExampleRunner:
    """Runs the code blocks of one page in a temporary folder.

    A `python` block is saved under its title, or executed if it has none. A `console` block must
    produce the output it shows. A `js` block holds mongosh queries, which are sent with PyMongo.
    An `sh` block is run if it is a `saferetry run` of a saved module. Other blocks are not run.
    """

    def __init__(self, folder: Path, admin: RawClient, kafka: Broker) -> None:
        self._folder = folder
        self._admin = admin
        self._kafka = kafka
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = {
            **os.environ,
            "PATH": path,
            "SAFERETRY_KAFKA_SESSION_TIMEOUT_MS": "2000",
            "SAFERETRY_KAFKA_HEARTBEAT_INTERVAL_MS": "500",
        }

    def run_page(self, page: str, background: ExitStack) -> None:
        for language, title, text in BLOCK.findall(page):
            if language == "python":
                (self._folder / (title or "example.py")).write_text(text, encoding="utf-8")
            if language == "python" and not title:
                if "bootstrap.servers" in text:
                    self._check_consumer(text, "python", "example.py")
                else:
                    self._check_script(text)
            elif language == "sh" and (worker := WORKER.fullmatch(text)):
                script = (self._folder / f"{worker[1]}.py").read_text(encoding="utf-8")
                command = text.replace("localhost:9092", self._kafka.address)
                self._check_consumer(script, *shlex.split(command))
            elif language == "console":
                for command, output in COMMAND.findall(text):
                    self._check_command(command, output, background)
            elif language == "js":
                for collection, method, arguments in QUERY.findall(text):
                    query = getattr(self._admin.shop[collection], MONGOSH[method])
                    query(*json.loads(f"[{arguments}]"))

    def _run(self, *command: str) -> str:
        process = subprocess.run(
            command,
            cwd=self._folder,
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert not process.returncode, process.stderr
        return process.stdout

    @contextmanager
    def _running(self, *command: str) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen(command, cwd=self._folder, env=self._environment) as process:
            try:
                yield process
            finally:
                process.terminate()

    def _check_script(self, script: str) -> None:
        expected = re.findall(r"^print\(.*\)  # (.+)$", script, re.MULTILINE)
        assert self._run("python", "example.py").splitlines() == expected

    def _check_command(self, command: str, output: str, background: ExitStack) -> None:
        words = shlex.split(command)
        if words[-1] == "&":
            background.enter_context(self._running(*words[:-1]))
        elif self._run(*words) != output:
            eventually(lambda: self._run(*words) == output)

    def _check_consumer(self, script: str, *command: str) -> None:
        topic, dead_letters = re.findall(r'"(\w+)", dead_letters="([\w.]+)"', script)[0]
        self._kafka.create_topic(topic)
        self._kafka.create_topic(dead_letters)
        self._kafka.produce(topic, b"a book", key=b"7")
        with self._running(*command) as consumer:
            eventually(
                lambda: self._admin.shop.saferetry_progress.find_one(
                    {"_id.topic": topic, "next": 1}
                )
            )
        assert consumer.returncode == 0


@pytest.mark.parametrize("page", PAGES_WITH_EXAMPLES, ids=lambda page: page.stem)
def test_examples_behave_as_documented(
    page: Path, tmp_path: Path, mongod: Mongod, admin: RawClient
) -> None:
    admin.drop_database("shop")
    text = page.read_text(encoding="utf-8")
    with Broker() as kafka, ExitStack() as background:
        fast_join_settings = {
            "bootstrap.servers": kafka.address,
            "session.timeout.ms": 2000,
            "heartbeat.interval.ms": 500,
        }
        text = text.replace("localhost:27017", f"127.0.0.1:{mongod.port}")
        text = text.replace('"localhost:9092"', repr(fast_join_settings))
        ExampleRunner(tmp_path, admin, kafka).run_page(text, background)


def test_the_readmes_examples_can_be_run_again(tmp_path, mongod, admin):
    admin.drop_database("shop")
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    text = text.replace("localhost:27017", f"127.0.0.1:{mongod.port}")
    with ExitStack() as background:
        ExampleRunner(tmp_path, admin, kafka=None).run_page(text * 2, background)
    assert admin.shop.ledger.count_documents({}) == 2


@pytest.mark.parametrize("page", sorted(ROOT.glob("*.md")), ids=lambda page: page.stem)
def test_relative_links_point_to_existing_files(page: Path) -> None:
    """`make docs` checks the links of the pages in docs/."""
    links = re.findall(r"\]\((?!http)([^)#]+)", page.read_text(encoding="utf-8"))
    assert [link for link in links if not (page.parent / link).exists()] == []


def headings_of(page: Path) -> list[str]:
    prose = BLOCK.sub("", page.read_text(encoding="utf-8"))
    return re.findall(r"^#+ (.+)$", prose, re.MULTILINE)


def anchors_of(page: Path) -> list[str]:
    return [re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in headings_of(page)]


def citations(pattern: re.Pattern[str]) -> set[tuple[str, str]]:
    """Return the matches in the source and the examples, but not in an example's own `.venv`."""
    return {
        citation
        for folder in ("src", "examples")
        for file in (ROOT / folder).rglob("*")
        if file.suffix in (".md", ".py", ".toml", ".yaml", ".yml")
        and ".venv" not in file.relative_to(ROOT).parts
        for citation in pattern.findall(file.read_text(encoding="utf-8"))
    }


def test_pages_and_anchors_that_the_code_cites_exist() -> None:
    existing = {
        (page.relative_to(ROOT).as_posix(), anchor)
        for page in PAGES
        for anchor in ("", *anchors_of(page))
    }
    cited = citations(CITED_PATH)
    assert cited
    assert cited - existing == set()


def test_titles_that_the_code_cites_exist() -> None:
    existing = {title for page in (ROOT / "docs").glob("*.md") for title in headings_of(page)}
    cited = {before or after for before, after in citations(CITED_TITLE)}
    assert cited
    assert cited - existing == set()


def test_the_tables_of_the_reference_agree_with_the_code() -> None:
    names = [each.name for each in fields(Settings)]
    settings = {
        f"SAFERETRY_{name.upper()}": str(getattr(Settings(), name)).lower() for name in names
    }
    assert (
        dict(re.findall(r"^\| `(SAFERETRY_\w+)` \| (\w+) \|", REFERENCE, re.MULTILINE)) == settings
    )
    assert re.findall(r"^\| `(\w+)` \| [A-Z]+ \|", REFERENCE, re.MULTILINE) == list(
        get_args(events.Kind)
    )
    own_names = {
        error.__name__
        for error in (getattr(errors, name) for name in errors.__all__)
        if error.__module__ == errors.__name__
    }
    # The table has only what saferetry itself raises.
    own_errors = own_names - {"may_have_been_applied", "ParkCall", "PostponeCall"}
    assert set(re.findall(r"^\| `(\w+Error)` \|", REFERENCE, re.MULTILINE)) == own_errors
    assert set(re.findall(r"^::: saferetry\.errors\.(\w+)$", API, re.MULTILINE)) == own_names


@pytest.mark.server
def test_the_readme_quotes_what_the_demo_prints(monkeypatch, capsys) -> None:
    blocks = BLOCK.findall((ROOT / "README.md").read_text(encoding="utf-8"))
    (quoted,) = (text for language, _, text in blocks if language == "text" and "PyMongo" in text)
    number = re.compile(r"^(\d+)\. ", re.MULTILINE)
    scenarios = [demo.SCENARIOS[int(each) - 1] for each in number.findall(quoted)]
    monkeypatch.setattr(demo, "SCENARIOS", scenarios)
    monkeypatch.setattr(logging.getLogger("saferetry"), "handlers", [])  # the demo adds one
    demo.run(include_extra=False, report=None)
    assert number.sub("", quoted) in number.sub("", capsys.readouterr().out)


def test_no_instruction_installs_saferetry_from_pypi():
    by_name = re.compile(r"pip install ['\"]?saferetry(?!\S* @ )")
    files = [*PAGES, *(ROOT / "src").rglob("*.py")]
    assert [file.name for file in files if by_name.search(file.read_text(encoding="utf-8"))] == []
