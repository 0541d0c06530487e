"""What you need to test your own handlers: a client in memory, messages that come twice, replies that are lost."""
# ruff: noqa: S101 - asserts are what it is for

from __future__ import annotations

import copy
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import Any
from unittest import mock

import bson
import wrapt
from bson.binary import STANDARD
from bson.codec_options import CodecOptions
from pymongo.errors import AutoReconnect, OperationFailure

from saferetry._driver import half_of, is_async
from saferetry._joining import join_records
from saferetry._steps import Pause, Steps
from saferetry._validation import extra
from saferetry.calls import copied
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.errors import ConfigurationError
from saferetry.records.entries import Entries
from saferetry.records.statements import running
from saferetry.records.transaction import LeftError
from saferetry.records.troubles import CONFLICT, NOT_IN_TRANSACTIONS, Trouble
from saferetry.settings import Settings

with extra("testing"):
    import mongomock

_WITHOUT_EFFECT = (
    "comment",
    "hint",
    "maxTimeMS",
    "read_concern",
    "read_preference",
    "write_concern",
)
_WRITES = ("insert_", "update_", "replace_", "delete_", "bulk_", "find_one_and_")
_REFUSED_IN_RECORDS = (
    "command",
    "drop",
    "estimated_",
    "list_collection",
    "list_database",
    "rename",
    "server_info",
)
_NOT_AWAITED = (
    "batch_size",
    "clone",
    "find",
    "hint",
    "limit",
    "max_time_ms",
    "rewind",
    "skip",
    "sort",
    "with_options",
)
_one_call = threading.Lock()  # at a time
join_records()  # `MockClient` takes over what this changes


def _known(
    arguments: Mapping[str, Any],
) -> dict[str, Any]:  # by mongomock, which refuses others even without effect
    return {
        name: value
        for name, value in arguments.items()
        if value is not None and name not in _WITHOUT_EFFECT
    }


# mongomock 4.3 also refuses UUIDs, and updates in bulks, which have the argument `sort` since PyMongo 4.11.
_encode = partial(bson.encode, codec_options=CodecOptions(uuid_representation=STANDARD))
mongomock.codec_options.CodecOptions = CodecOptions  # type: ignore[attr-defined]  # modules that its types leave out
mongomock.collection.BSON = mock.Mock(encode=_encode)  # type: ignore[attr-defined]
for _name in ("BulkOperationBuilder.add_update", "BulkOperationBuilder.add_replace"):
    wrapt.wrap_function_wrapper(
        "mongomock.collection", _name, lambda call, _, args, kwargs: call(*args, **_known(kwargs))
    )


class _Transaction:
    """A record's transaction in memory, in the place of `records.transaction.Transaction`: whoever meets another one waits."""

    was_asked = True  # so a record that has only read looks whether another one has done its work

    def __init__(self, client: Any, record: str, patience: Any) -> None:
        self.session = SimpleNamespace(
            owner=self, client=client, operation_time=None, _implicit=False
        )
        self.inner, self.trouble = set[str](), Trouble.NONE
        self.error: BaseException | None = None
        self.patience = patience
        self._record, self._queue = record, client._self_queue
        self._writes: list[
            tuple[frozenset[object], dict[Any, Any], dict[Any, Any]]
        ] = []  # whose, where, what was there before

    def wrote(self, call: object) -> int:
        return sum(bool(changed) for calls, _, changed in self._writes if call in calls)

    def session_for(self, client: Any) -> Any:
        return self.session if client is self.session.client else None

    def start(self) -> Steps[None]:
        yield partial(self._queue.append, self)
        if self._queue[0] is not self:
            text = "another record is at work in memory: does it wait for this one, in a thread without its context?"
            self.lose(Trouble.NOT_NOW, OperationFailure(text, CONFLICT))
            raise LeftError

    def write(self, documents: dict[Any, Any], call: Callable[[], Any]) -> Any:
        """Make a call that writes to a collection, and remember what it changes there."""
        before = {key: copy.deepcopy(document) for key, document in documents.items()}
        try:
            return call()
        finally:
            changed = {
                key: before.get(key)
                for key in before | documents
                if before.get(key) != documents.get(key)
            }
            self._writes.append((running.get() | {self._record}, documents, changed))

    def undo(self, call: object, _error: BaseException | None = None) -> None:
        undone = [write for write in self._writes if call in write[0]]
        self._writes = [write for write in self._writes if call not in write[0]]
        for _, documents, changed in reversed(undone):
            for key, document in changed.items():
                if document is None:
                    documents.pop(key, None)
                else:
                    documents[key] = document

    def lose(self, trouble: Trouble, error: BaseException) -> None:
        self.trouble, self.error = trouble, error

    def wait_for_others(self) -> Steps[None]:
        yield Pause(0)

    def commit(self) -> Steps[None]:
        yield self._writes.clear

    def give_up(self, *, is_done: bool = False) -> Steps[None]:  # noqa: ARG002
        self.undo(self._record)
        yield partial(self._queue.remove, self)


_Proxy: Any = wrapt.ObjectProxy  # `Any`, as type checkers are to take a mock for a client


class _Face(_Proxy):  # type: ignore[misc]
    """An object of mongomock's that takes what PyMongo's takes, and for asyncio is awaited where PyMongo's is."""

    def __init__(self, wrapped: Any, client: Any) -> None:
        super().__init__(wrapped)
        self._self_client = client

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.__wrapped__, name)
        if not inspect.ismethod(found):
            return self._face(found)
        is_awaited = (
            is_async(self._self_client) and name not in _NOT_AWAITED and not name.startswith("get_")
        )
        return partial(_later, self._call, found) if is_awaited else partial(self._call, found)

    def __getitem__(self, key: Any) -> Any:
        return self._face(self.__wrapped__[key])

    def __next__(self) -> Any:
        return next(self.__wrapped__)

    async def __aiter__(self) -> AsyncIterator[Any]:
        for document in self.__wrapped__:
            yield document

    def to_list(self, length: int | None = None) -> Any:
        documents = islice(self.__wrapped__, length)
        return _later(list, documents) if is_async(self._self_client) else list(documents)

    def _face(self, found: Any) -> Any:
        if isinstance(found, mongomock.MongoClient):
            return self._self_client
        is_mongomocks = type(found).__module__.startswith("mongomock.") or inspect.isgenerator(
            found
        )
        return _Face(found, self._self_client) if is_mongomocks else found

    def _call(
        self, method: Callable[..., Any], *args: Any, session: Any = None, **kwargs: Any
    ) -> Any:
        """Make a call, as part of the record around it if there is one."""
        name, call = method.__name__, partial(method, *args, **_known(kwargs))
        session = session or self._self_client._get_bound_session()
        if session and name.startswith(_REFUSED_IN_RECORDS):
            error = OperationFailure(
                f"Cannot run {name!r} in a multi-document transaction", NOT_IN_TRANSACTIONS
            )
            session.owner.lose(Trouble.ERROR, error)
            raise error
        with _one_call:
            if session and name.startswith(_WRITES):
                return session.owner.write(self.__wrapped__._store._documents, call)
            return self._face(call())


async def _later(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return call(*args, **kwargs)


class MockClient(_Face):
    """A `MongoClient` in memory, on mongomock: with it an `App` runs, skips and rolls back as with a server.

    Each one is a server of its own. Give it to an `App`, or set `app.client` if its handlers are decorated already. Records run
    one after another, so it shows no conflicts. It has no sessions, no GridFS, and only the queries and updates of mongomock.
    `retry_on` gives up after a second. Of the arguments only the default database in `host` counts, and `tz_aware`.

    Example:
        client = MockClient()
        app = App("billing", client)
    """

    __class__ = MongoClient  # type: ignore[assignment]  # for `isinstance`, as `unittest.mock` does it
    __enter__: Any = AbstractContextManager.__enter__  # returns this client, not mongomock's
    __aenter__: Any = AbstractAsyncContextManager.__aenter__
    __aexit__: Any = AbstractAsyncContextManager.__aexit__
    _get_bound_session = MongoClient._get_bound_session
    record_transaction = _Transaction

    def __init__(self, host: str = "mongodb://localhost/test", **options: Any) -> None:
        super().__init__(mongomock.MongoClient(host, **options), self)
        self._saferetry, self.topology_description = (
            Settings(record_ms=1_000),
            mock.Mock(server_descriptions=dict),
        )
        self._self_queue = list[_Transaction]()  # the first one is at work


class AsyncMockClient(MockClient):
    """An `AsyncMongoClient` in memory, see `MockClient`: `await AsyncMockClient().shop.orders.insert_one({})`."""

    __class__ = AsyncMongoClient  # type: ignore[assignment]


def deliver_twice(handler: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a handler as a broker does that delivers a message again, and find what takes effect more than once.

    First the handler runs, but dies before the commit: what is left then was written outside the record. Then it is called
    twice: the first time it must write as much as before, the second time it must not run. The key must be new, and nothing
    else may write meanwhile. It returns what the handler does; that of a coroutine function is to be awaited.

    Raises:
        AssertionError: something takes effect more than once; the message says what, and what to do.

    Example:
        assert deliver_twice(refund, "order-1", amount=5) == "paid"
    """
    decoration = getattr(handler, "_self_wrapper", None)
    if decoration is None:
        raise ConfigurationError(
            f"deliver_twice needs a function decorated with @app.once, not {handler!r}"
        )
    client = decoration.func.__self__.client
    return half_of(client).play(
        _deliver(client, handler.__name__, lambda: handler(*copied(args), **copied(kwargs)))
    )


def _deliver(client: Any, name: str, call: Callable[[], Any]) -> Steps[Any]:
    enter, wrote = Entries.enter, list[int]()  # how many writes each execution made

    def die_at_first(entries: Entries, record: Any, result: Any, session: Any) -> Steps[None]:
        if not session.owner.inner:  # else it is the entry of a record inside this one
            wrote.append(session.owner.wrote(record.digest))
            if len(wrote) == 1:
                raise SystemExit
        return enter(entries, record, result, session)

    before = yield from _contents(client)
    with mock.patch.object(Entries, "enter", die_at_first):
        with suppress(SystemExit):
            yield call
        changed = {collection for collection, _ in before ^ (yield from _contents(client))}
        assert not changed, (
            f"{name} writes to {', '.join(sorted(changed))} outside its record, so each execution does it again. Use the app's "
            "client, and in threads the handler's context: asyncio.to_thread(f), pool.submit(copy_context().run, f)"
        )
        result = yield call
        yield call
    assert wrote, f"{name} did nothing: if this was done before, take a new key"
    assert not wrote[2:], (
        f"{name} ran again when it was delivered again: its key must be the same each time"
    )
    assert wrote[1:] == wrote[:1], (
        f"{name} wrote {wrote[0]} times, and {sum(wrote[1:])} times when it ran again after that was undone: a cache or its "
        "object must not remember what it has written"
    )
    return result


def _contents(client: Any) -> Steps[set[tuple[str, str]]]:
    """Return the documents that are there, each with its collection."""
    contents = set[tuple[str, str]]()
    for database in {*(yield client.list_database_names)} - {"admin", "config", "local"}:
        for name in (yield client[database].list_collection_names):
            if not name.startswith(("system.", "saferetry_")):
                found = yield client[database][name].find().to_list
                contents |= {(f"{database}.{name}", repr(document)) for document in found}
    return contents


@contextmanager
def lose_reply(client: Any, times: int = 2) -> Iterator[None]:
    """Let a client, also PyMongo's own, lose replies to its next writes: they take effect, and it sees a closed connection.

    Only replies to what is final are lost: writes outside transactions, and commits. It needs a real server, of any kind,
    and about half a second for each lost reply. PyMongo makes a second attempt by itself, so one loss shows little.

    Raises:
        AssertionError: there was none.

    Example:
        with lose_reply(client):
            refund("order-1", amount=5)
    """
    lost, is_final = list[Any](), dict[int, bool]()
    send, receive = (
        client._send_cluster_time,
        client._process_response,
    )  # called with each command and each reply

    def sending(command: Mapping[str, Any], session: Any) -> None:
        names = (
            ("commitTransaction",)
            if "autocommit" in command
            else ("insert", "update", "delete", "findAndModify")
        )
        is_final[id(session)] = next(iter(command)) in names
        send(command, session)

    def receiving(reply: Mapping[str, Any], session: Any) -> Any:
        if len(lost) < times and is_final.get(id(session)):
            lost.append(reply)
            raise AutoReconnect("connection closed: a test has lost the reply")
        return receive(reply, session)

    with (
        mock.patch.object(client, "_send_cluster_time", sending),
        mock.patch.object(client, "_process_response", receiving),
    ):
        yield
    assert lost, "no reply was lost: this client sent no write to a server"
