"""Only the package `_client.driver` may use PyMongo's private names."""

import ast
from pathlib import Path

import pymongo

import saferetry

SOURCE = Path(saferetry.__file__).parent


def private_attributes(path):
    """Return the private attributes that a module uses on objects other than `self`."""
    return {
        node.attr
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.endswith("__")
        and ast.unparse(node.value) != "self"
    }


def test_private_driver_attributes_are_used_only_in_the_driver_package():
    with pymongo.MongoClient(connect=False) as client, client.start_session() as session:
        objects = (pymongo, client, session, client.shop, client.shop.orders)
        driver_names = {name for each in objects for name in dir(each)}
    users = {
        path.parent.relative_to(SOURCE).as_posix()
        for path in SOURCE.rglob("*.py")
        if private_attributes(path) & driver_names
    }
    assert users == {"_client/driver"}
