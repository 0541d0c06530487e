"""Finds mongomock's documents by `_id`, as a server's index does.

mongomock filters the whole collection for each operation, after it has checked each document
against any TTL index. A test of 5,000 handler calls would spend minutes on their records.
"""

# ruff: noqa: SLF001 - mongomock has no public access to its storage

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any
from uuid import UUID

import wrapt
from bson import ObjectId

from saferetry._client.driver.types import Document

# Not a datetime, which mongomock rounds in a stored `_id`, but not in its key.
_PLAIN_TYPES = (str, int, ObjectId, UUID)


def install_lookups() -> None:
    """Patch the methods whose time would otherwise grow with the collection."""
    wrapt.wrap_function_wrapper("mongomock.collection", "Collection._iter_documents", _search)
    wrapt.wrap_function_wrapper("mongomock.collection", "Cursor._compute_results", _results)
    wrapt.wrap_function_wrapper("mongomock.store", "CollectionStore.__contains__", _contains)


def documents_by_id(store: Any, query: object) -> dict[object, Document] | None:
    """Return the documents whose `_id`s a filter names, by key, or None if it needs a scan."""
    if not isinstance(query, dict):
        return None
    wanted = query.get("_id")
    ids = wanted["$in"] if isinstance(wanted, dict) and wanted.keys() == {"$in"} else [wanted]
    if not isinstance(ids, list) or not all(map(_is_plain, ids)):
        return None
    found = _unexpired(store, list(map(key_of, ids)))
    if len(found) > 1:  # in their natural order
        return {key: found[key] for key in store._documents if key in found}
    return found


def key_of(document_id: object) -> object:
    """Return an `_id` in the hashable form under which mongomock stores its document."""
    if isinstance(document_id, dict):
        return import_module("mongomock.helpers").hashdict(document_id)
    return document_id


def _is_plain(value: object) -> bool:
    """Return whether a filter's value matches only the `_id` whose key equals it."""
    if type(value) is dict:
        return all(
            type(name) is str and not name.startswith("$") and _is_plain(each)
            for name, each in value.items()
        )
    return type(value) in _PLAIN_TYPES


def _unexpired(store: Any, keys: list[object]) -> dict[object, Document]:
    """Return the documents with these keys. Others expire when something looks at them."""
    found = {key: document for key in keys if (document := store._documents.get(key)) is not None}
    if found and store._ttl_indexes:
        sample = type(store)(store.name)
        sample._documents, sample._ttl_indexes = found.copy(), store._ttl_indexes
        sample._remove_expired_documents()
        for key in found.keys() - sample._documents.keys():
            del store[key], found[key]
    return found


def _search(
    original: Callable[..., Iterator[Document]], collection: Any, args: Any, _kwargs: Any
) -> Iterator[Document]:
    query = args[0]
    found = documents_by_id(collection._store, query)
    if found is None:
        return original(query)
    filter_applies = import_module("mongomock.filtering").filter_applies
    if not found:
        filter_applies(query, {})  # as for an empty collection, an invalid filter still raises
    rest = {name: condition for name, condition in query.items() if name != "_id"}
    return (document for document in found.values() if filter_applies(rest, document))


def _contains(_original: Callable[..., bool], store: Any, args: Any, _kwargs: Any) -> bool:
    return bool(_unexpired(store, list(args)))


def _results(
    original: Callable[..., list[Document]], cursor: Any, args: Any, kwargs: Any
) -> list[Document]:
    """Keep a cursor from copying all of its results for each one that it returns."""
    return original(*args, **kwargs) if cursor._skip or cursor._limit else original()
