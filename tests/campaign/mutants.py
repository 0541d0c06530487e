"""`python -m tests.campaign.mutants [WORD]`: takes one rule of `rules.txt` out at a time; exit 1 if that is noticed nowhere."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import saferetry
from tests.campaign.campaign import Campaign

_SOURCE = Path(saferetry.__file__).parent
_RULES = Path(__file__).with_name("rules.txt")
_SEED = 1
_PARTS = ((0, 60), (60, 420), (480, 420))  # records: most mutants are seen in the first
_STUCK = 20.0  # seconds without an end of any call


@dataclass(frozen=True, slots=True)
class Mutant:
    """A rule, the text that takes it out, and in which handlers and faults (see `plan`) or tests that shows."""

    rule: str
    text: str
    focus: str

    def write(self, folder: Path) -> None:
        """Write a copy of the source without the rule.

        Raises:
            LookupError: the text is not in the source, or more than once: the rule has moved, and `rules.txt` must follow.
        """
        before, old, new, after = re.split("«| →|»", self.text)
        pattern = re.compile("(" + r")\s*(".join(map(_loosely, (before, old, after))) + ")")
        found = [
            (path, match)
            for path in _SOURCE.rglob("*.py")
            for match in pattern.finditer(path.read_text())
        ]
        if len(found) != 1:
            raise LookupError(f"{self.rule}: its text is {len(found)} times in the source")
        ((path, match),) = found
        shutil.copytree(_SOURCE, folder / _SOURCE.name)
        text = f"{match.string[: match.start(2)]}{new.strip()}{match.string[match.end(2) :]}"
        (folder / _SOURCE.name / path.relative_to(_SOURCE)).write_text(text)


def _loosely(text: str) -> str:
    """Return the pattern of a text, wherever its lines break."""
    return r"\s*".join(map(re.escape, re.findall(r"\w+|[^\w\s]", text)))


def mutants() -> list[Mutant]:
    """Read them."""
    groups = [group.splitlines() for group in _RULES.read_text().split("\n# ")[1:]]
    return [
        Mutant(rule, text, focus)
        for focus, *lines in groups
        for line in lines
        for rule, _, text in [line.partition(": ")]
    ]


def noticed(mutant: Mutant, campaign: Campaign) -> str:
    """Let the campaign or a test run on a mutant; say what was noticed first, or nothing."""
    with TemporaryDirectory(prefix="mutant-") as folder:
        mutant.write(Path(folder))
        os.environ["PYTHONPATH"] = folder
        if mutant.focus.startswith("tests/"):
            command = [
                sys.executable,
                "-m",
                "pytest",
                "-qx",
                "-p",
                "no:cacheprovider",
                *shlex.split(mutant.focus),
            ]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
            return (
                "".join(re.findall("^FAILED.*", done.stdout, re.MULTILINE))
                if done.returncode == 1
                else ""
            )
        try:
            for first, count in _PARTS:
                (outcome,) = campaign.run(first, count, focus=mutant.focus)
                for number, problem in outcome.wrong.items():
                    return f"--seed {_SEED} --only {number} --focus {mutant.focus!r}: {problem}"
                if outcome.left_open:
                    return f"--seed {_SEED} --focus {mutant.focus!r}: left open: {outcome.left_open[0]}"
        except (TimeoutError, RuntimeError) as exc:
            return f"--seed {_SEED} --focus {mutant.focus!r}: {exc}"
    return ""


def main() -> int:
    """Run all mutants, or those whose rule contains a text."""
    word, survived, began = " ".join(sys.argv[1:]), 0, time.monotonic()
    with Campaign(_SEED, patience=_STUCK, beside=0) as campaign:
        for mutant in (each for each in mutants() if word in each.rule):
            start, how = time.monotonic(), noticed(mutant, campaign)
            survived += not how
            print(
                f"{time.monotonic() - start:3.0f} s  {mutant.rule}: {how[:200] or 'SURVIVED'}",
                flush=True,
            )
    print(f"survived: {survived}, after {time.monotonic() - began:.0f} s")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
