"""Types that cover PyMongo's sync and async APIs alike."""

from collections.abc import Mapping, MutableMapping
from typing import Any

from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.mongo_client import AsyncMongoClient
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.synchronous.mongo_client import MongoClient

type AnyClient = MongoClient[Any] | AsyncMongoClient[Any]
type AnyCollection = Collection[Any] | AsyncCollection[Any]
type AnySession = ClientSession | AsyncClientSession

type Address = tuple[str, int | None]
type Command = MutableMapping[str, Any]
type Document = Mapping[str, Any]


class FinalDocument(dict[str, Any]):
    """One of saferetry's own, which nothing modifies once it is built, so that it needs no copy."""

    __slots__ = ()


def in_session(session: AnySession | None) -> dict[str, Any]:
    """Return the `session=` keyword argument for a method of `AnyCollection`.

    A type checker cannot see that the session and the collection belong to the same API.
    """
    return {"session": session}
