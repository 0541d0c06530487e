"""The driver check notices renamed instance attributes, closure cells and parameters."""

import inspect

import pymongo
import pytest
from pymongo.asynchronous.bulk import _AsyncBulk
from pymongo.asynchronous.client_bulk import _AsyncClientBulk
from pymongo.synchronous.bulk import _Bulk
from pymongo.synchronous.client_bulk import _ClientBulk

from saferetry._client.driver.check import check_driver
from saferetry.errors import DriverMismatchError


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (_Bulk, "generator"),
        (_AsyncClientBulk, "full_result"),
        (_AsyncBulk, "next_run"),
        (_ClientBulk, "total_ops"),
        (pymongo.MongoClient, "is_aggregate_write"),
    ],
)
def test_renamed_internal_is_reported(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str
) -> None:
    for base in owner.__mro__:
        for method in map(inspect.unwrap, filter(inspect.isfunction, vars(base).values())):
            code = method.__code__
            tables = {
                table: tuple("renamed" if each == name else each for each in getattr(code, table))
                for table in ("co_names", "co_varnames", "co_cellvars")
                if name in getattr(code, table)
            }
            if tables:
                monkeypatch.setattr(method, "__code__", code.replace(**tables))
    with pytest.raises(DriverMismatchError, match=name):
        check_driver()


def test_method_patched_by_another_library_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    original = _Bulk.execute_command
    monkeypatch.setattr(_Bulk, "execute_command", lambda bulk, *args: original(bulk, *args))  # noqa: PLW0108
    check_driver()
