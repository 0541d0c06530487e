"""The check that PyMongo has the internals that saferetry relies on."""

import ast
import importlib
import re
from pathlib import Path

import pymongo
import pytest

import saferetry
from saferetry._client.driver import check
from saferetry._tools.cli.doctor import examine
from saferetry.errors import DriverMismatchError

PYPROJECT = Path(__file__).parents[3] / "pyproject.toml"

# Names of saferetry's own that PyMongo happens to use too.
COINCIDENCES = {"_id", "_start"}
# It is only assigned, which does nothing before PyMongo 4.21. `test_uwsgi.py` checks its effect.
OPTIONAL = {"_create_condition"}


def test_missing_driver_attribute_is_reported_with_the_pymongo_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(check._SHARED_NAMES, "common:BaseObject", "_not_there")
    monkeypatch.setattr(check, "_NEWEST_TESTED", pymongo.version_tuple[:2])  # for PYMONGO=next
    with pytest.raises(
        DriverMismatchError,
        match=r"PyMongo 4\.\d+\.\d+ lacks .*BaseObject\._not_there.*install PyMongo",
    ):
        check.check_driver()


@pytest.mark.parametrize("path", ["not_there:BaseObject", "common:NotThere"])
def test_missing_driver_module_or_class_is_reported(
    monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setitem(check._SHARED_NAMES, path, "_name")
    with pytest.raises(DriverMismatchError, match=f"lacks {path}, which saferetry needs"):
        check.check_driver()


def private_names_in(node: ast.AST) -> list[str]:
    """Return the private attribute, method or imported name that a node stands for, if any."""
    match node:
        case (
            ast.Attribute(attr=name)
            | ast.alias(name=name)
            | ast.FunctionDef(name=name)
            | ast.Constant(value=str(name))
        ) if re.fullmatch(r"_[A-Za-z]\w*", name):
            return [name]
    return []


def own_members(module: ast.Module) -> set[ast.AST]:
    """Return the uses of `self` in the classes that extend none of the driver's."""
    imported = {
        alias.asname or alias.name
        for node in module.body
        if isinstance(node, ast.ImportFrom) and node.module.startswith("pymongo")
        for alias in node.names
    }
    return {
        node
        for owner in module.body
        if isinstance(owner, ast.ClassDef)
        if imported.isdisjoint(ast.unparse(base).split(".")[0] for base in owner.bases)
        if not (ast.get_docstring(owner) or "").startswith("Mixin")
        for node in ast.walk(owner)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"
    }


def test_tables_have_every_private_name_that_saferetry_shares_with_the_driver() -> None:
    paths = set(Path(check.__file__).parent.glob("*.py")) - {Path(check.__file__)}
    used = {
        name
        for module in (ast.parse(path.read_text()) for path in paths)
        for node in set(ast.walk(module)) - own_members(module)
        for name in private_names_in(node)
    }
    drivers = {
        name
        for path in Path(pymongo.__file__).parent.rglob("*.py")
        for name in re.findall(r"\b_\w+", path.read_text())
    }
    tables = (check._BACKEND_NAMES, check._SHARED_NAMES, check._CELLS, check._PARAMETERS)
    tables += (check._ENCRYPTION_NAMES,)
    text = " ".join(f"{path} {names}" for table in tables for path, names in table.items())
    listed = set(re.findall(r"\w+", f"{text.replace('{}', '')} {text.replace('{}', 'Async')}"))
    assert "_retry_internal" in used & drivers
    assert not (used & drivers) - listed - COINCIDENCES - OPTIONAL


@pytest.mark.parametrize("package", ["synchronous", "asynchronous"])
def test_missing_name_of_an_encryption_module_is_reported(
    monkeypatch: pytest.MonkeyPatch, package: str
) -> None:
    module = importlib.import_module(f"pymongo.{package}.encryption")
    check.check_encryption(module.__name__)
    monkeypatch.delattr(module, "_wrap_encryption_errors")
    with pytest.raises(DriverMismatchError, match=rf"lacks {package}\.encryption\._wrap_enc"):
        check.check_encryption(module.__name__)


def test_newest_tested_version_is_the_last_that_the_requirement_allows() -> None:
    major, minor = check._NEWEST_TESTED
    assert f',<{major}.{minor + 1}"' in re.search(r'"pymongo>=.*', PYPROJECT.read_text())[0]


def test_ci_runs_the_oldest_version_that_the_requirement_allows() -> None:
    oldest = re.search(r'"pymongo>=([\d.]+)', PYPROJECT.read_text())[1]
    assert f"PYMONGO={oldest}.0 " in (PYPROJECT.parent / ".ci" / "run").read_text()


@pytest.mark.parametrize(("newer_by", "warnings"), [(0, 0), (1, 1)])
def test_newer_pymongo_is_reported_once_and_by_doctor(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, newer_by: int, warnings: int
) -> None:
    major, minor = check._NEWEST_TESTED
    monkeypatch.setattr(pymongo, "version_tuple", (major, minor + newer_by, 9))
    check.warn_if_untested.cache_clear()
    for _ in range(2):
        saferetry.MongoClient("127.0.0.1", 1, connect=False).close()
    assert caplog.text.count(f"is newer than {major}.{minor}") == warnings
    findings = [each for each in examine("mongodb://:") if each.topic == "driver"]
    assert [each.change for each in findings] == [check.UNTESTED_REMEDY] * warnings


@pytest.mark.parametrize(
    ("version", "advice"),
    [((4, 10, 1), "in a newer version"), ((5, 0, 0), "too new"), ((4, 18, 9), "again")],
)
def test_advice_for_a_missing_name_depends_on_the_version(monkeypatch, version, advice) -> None:
    monkeypatch.setitem(check._SHARED_NAMES, "common:BaseObject", "_not_there")
    monkeypatch.setattr(pymongo, "version_tuple", version)
    requirement = re.search(r'"(pymongo>=.*)"', PYPROJECT.read_text())[1]
    with pytest.raises(DriverMismatchError, match=advice) as refusal:
        check.check_driver()
    assert f"'{requirement}'" in str(refusal.value)
