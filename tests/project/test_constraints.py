"""constraints.txt agrees with the requirements. If it does not, run `make constraints`."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests import startup

ROOT = Path(__file__).parents[2]
LINES = (ROOT / "constraints.txt").read_text().splitlines()


def requirements() -> Iterator[Requirement]:
    yield from (each for each in startup.requirements() if each.name != "saferetry")
    for file in ("pyproject.toml", "examples/order_service/pyproject.toml"):
        metadata = tomllib.loads((ROOT / file).read_text())
        project = metadata.get("project", {})
        groups = metadata["dependency-groups"]
        groups.pop("constraints", None)  # the tool that writes the file
        for entries in (
            metadata.get("build-system", {}).get("requires", []),
            project.get("dependencies", []),
            *project.get("optional-dependencies", {}).values(),
            *groups.values(),
        ):
            yield from (Requirement(each) for each in entries if isinstance(each, str))


def test_file_has_only_pins_and_no_address() -> None:
    allowed = re.compile(r"#[^/]*|[\w.-]+==[\w.]+( ; [^/@]+)?")
    assert [line for line in LINES if not allowed.fullmatch(line)] == []


@pytest.mark.parametrize("python", ["3.14", "3.15"])
def test_each_requirement_has_a_pin_that_satisfies_it(python: str) -> None:
    environment = {"python_version": python, "python_full_version": f"{python}.0"}

    def applies(requirement: Requirement) -> bool:
        return requirement.marker is None or requirement.marker.evaluate(environment)

    pins = [Requirement(line) for line in LINES if not line.startswith("#")]
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in filter(applies, pins)}
    unmet = [
        str(each)
        for each in filter(applies, requirements())
        if not (version := versions.get(canonicalize_name(each.name)))
        or version not in each.specifier
    ]
    assert unmet == [], "run `make constraints`"
