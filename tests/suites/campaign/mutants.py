"""Mutation testing: remove each rule in `rules.txt` from the source, and expect a test to fail.

`python -m tests.suites.campaign.mutants [TEXT]` runs all mutants, or those whose rule contains
TEXT. It exits with status 1 if a mutant survives or is invalid. Several are tested at a time.
"""

from __future__ import annotations

import argparse
import ast
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest

import saferetry
from tests.suites.campaign.campaign import Campaign

_SOURCE = Path(saferetry.__file__).parent
_RULES = Path(__file__).with_name("rules.txt")
_SEED = 1
# (first case, count). The first batch is small because it already kills most mutants.
_BATCHES = ((0, 60), (60, 420), (480, 420))
_STALL_TIMEOUT = 20.0  # seconds


class InvalidMutantError(Exception):
    """A mutant cannot be tested, so its entry in `rules.txt` needs updating."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A change to the source that breaks one rule of the design.

    Attributes:
        rule: The rule in words.
        text: A quote from the source, in the form `before «old → new» after`.
        focus: What must detect the change: pytest arguments if it starts with "tests/", otherwise
            a focus for the campaign (see `plans.draw_plan`).
    """

    rule: str
    text: str
    focus: str

    @property
    def needs_campaign(self) -> bool:
        """Whether the campaign must detect the change, and not pytest."""
        return not self.focus.startswith("tests/")

    def write(self, folder: Path) -> None:
        """Write a mutated copy of the package into `folder`; raises like `apply`."""
        path, mutated = self.apply()
        package = folder / _SOURCE.name
        shutil.copytree(_SOURCE, package)
        (package / path.relative_to(_SOURCE)).write_text(mutated)

    def apply(self) -> tuple[Path, str]:
        """Return the file that is quoted, and its mutated text.

        Raises:
            InvalidMutantError: The quote does not occur exactly once, or the result does not
                compile.
        """
        before, old, new, after = re.split("«| →|»", self.text)
        groups = [f"({_pattern_for(code)})" for code in (before, old, after)]
        pattern = re.compile(r"\s*".join(groups))
        # Searching every file with the pattern would be too slow to check all quotes.
        quote = _without_whitespace(before + old + after)
        matches = [
            (path, match)
            for path, (text, bare_text) in _source_files().items()
            if quote in bare_text
            for match in pattern.finditer(text)
        ]
        if len(matches) != 1:
            raise InvalidMutantError(f"the quote occurs {len(matches)} times in the source")
        path, match = matches[0]
        start, end = match.span(2)
        mutated = match.string[:start] + new.strip() + match.string[end:]
        try:
            compile(mutated, path, "exec")
        except SyntaxError as exc:
            raise InvalidMutantError(f"the mutant does not compile: {exc}") from exc
        return path, mutated


@cache
def _source_files() -> dict[Path, tuple[str, str]]:
    """Return the text of each source file, as it is and without whitespace."""
    texts = {path: path.read_text() for path in _SOURCE.rglob("*.py")}
    return {path: (text, _without_whitespace(text)) for path, text in texts.items()}


def _without_whitespace(code: str) -> str:
    return "".join(code.split())


def _pattern_for(code: str) -> str:
    """Return a regular expression that matches `code` with any whitespace between its tokens."""
    tokens = re.findall(r"\w+|[^\w\s]", code)
    return r"\s*".join(map(re.escape, tokens))


def load_mutants() -> list[Mutant]:
    """Parse `rules.txt`: a preamble, then `# focus` headers with `rule: quote` lines below."""
    _preamble, *sections = _RULES.read_text().split("\n# ")
    mutants = []
    for section in sections:
        focus, *lines = section.splitlines()
        for line in lines:
            rule, _, text = line.partition(": ")
            mutants.append(Mutant(rule, text, focus))
    return mutants


def first_failure(mutant: Mutant, campaign: Campaign) -> str:
    """Test a mutant and describe the first failure. Return an empty string if it survives."""
    with TemporaryDirectory(prefix="mutant-") as folder:
        mutant.write(Path(folder))
        if not mutant.needs_campaign:
            return _first_pytest_failure(shlex.split(mutant.focus), folder)
        # Makes the workers import the mutated package, so only one thread may be here.
        with mock.patch.dict(os.environ, PYTHONPATH=folder):
            return _first_campaign_failure(campaign, mutant.focus)


def _first_pytest_failure(arguments: list[str], folder: str) -> str:
    command = [sys.executable, "-m", "pytest", "-qx", "-p", "no:cacheprovider", *arguments]
    environment = {**os.environ, "PYTHONPATH": folder}
    process = subprocess.run(command, check=False, capture_output=True, text=True, env=environment)
    if process.returncode == pytest.ExitCode.OK:
        return ""
    if failure := re.search("^FAILED.*", process.stdout, re.MULTILINE):
        return failure[0]
    raise InvalidMutantError(
        f"pytest exited with status {process.returncode} although no test failed; "
        f"check that the mutant can be imported and that `{shlex.join(arguments)}` selects tests"
    )


def _first_campaign_failure(campaign: Campaign, focus: str) -> str:
    flags = f"--seed {_SEED} --focus {focus!r}"
    try:
        for first, count in _BATCHES:
            (report,) = campaign.run(first, count, focus=focus)
            if report.failed_cases:
                case = min(report.failed_cases)
                return f"--only {case} {flags}: {report.failed_cases[case]}"
            if report.abandoned_transactions:
                return f"{flags}: abandoned transaction: {report.abandoned_transactions[0]}"
    except (TimeoutError, RuntimeError) as exc:
        return f"{flags}: {exc}"
    return ""


def judge(mutant: Mutant, campaign: Campaign) -> str:
    """Test a mutant, print the result, and return "killed", "survived" or "invalid"."""
    started = time.monotonic()
    try:
        failure = first_failure(mutant, campaign)
        verdict = "killed" if failure else "survived"
    except InvalidMutantError as exc:
        failure = f"ERROR: {exc}"
        verdict = "invalid"
    elapsed = time.monotonic() - started
    sys.stdout.write(f"{elapsed:3.0f} s  {mutant.rule}: {failure[:200] or 'SURVIVED'}\n")
    sys.stdout.flush()
    return verdict


def files_changed_since(commit: str) -> set[Path]:
    """Return the source files whose code differs. A move or a changed import does not count."""
    options = ["--name-status", "--find-renames", "--diff-filter=d", "--relative"]
    changed = set()
    for line in _git("diff", *options, commit, "--", "*.py").splitlines():
        status, *names = line.split("\t")
        before = "" if status == "A" else _git("show", f"{commit}:./{names[0]}")
        path = _SOURCE / names[-1]
        if _without_imports(before) != _without_imports(path.read_text()):
            changed.add(path)
    return changed


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=_SOURCE, text=True)


class _ImportRemover(ast.NodeTransformer):
    def visit_ImportFrom(self, _node: ast.ImportFrom) -> None:
        return None


def _without_imports(code: str) -> str:
    return ast.dump(_ImportRemover().visit(ast.parse(code)))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.campaign.mutants", description=__doc__
    )
    parser.add_argument("text", nargs="*", help="a part of a rule")
    parser.add_argument("--jobs", type=int, default=4, help="how many pytest runs at a time")
    parser.add_argument(
        "--since", help="only the rules in files whose code differs from this commit"
    )
    options = parser.parse_args()
    selected = [mutant for mutant in load_mutants() if " ".join(options.text) in mutant.rule]
    if options.since:
        changed = files_changed_since(options.since)
        selected = [mutant for mutant in selected if mutant.apply()[0] in changed]
    verdicts: Counter[str] = Counter()
    started = time.monotonic()
    # Without restarts, which would count as stalls and end the transactions that a mutant abandons.
    with Campaign(_SEED, restarts=False, stall_timeout=_STALL_TIMEOUT, control_share=0) as campaign:
        test = partial(judge, campaign=campaign)
        # These come first and alone: on a busy machine, a stalled worker would count as a kill.
        verdicts.update(test(mutant) for mutant in selected if mutant.needs_campaign)
        with ThreadPoolExecutor(options.jobs) as pool:
            others = [mutant for mutant in selected if not mutant.needs_campaign]
            verdicts.update(pool.map(test, others))
    counts = ", ".join(f"{name}: {verdicts[name]}" for name in ("killed", "survived", "invalid"))
    print(f"{counts}, after {time.monotonic() - started:.0f} s")
    return 0 if verdicts.keys() == {"killed"} else 1


if __name__ == "__main__":
    sys.exit(main())
