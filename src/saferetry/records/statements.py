"""The statements of a transaction, kept as they were sent, so that a lost transaction can be made again by them."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Callable, Mapping, MutableMapping
from contextvars import ContextVar
from typing import Any, NamedTuple

import bson
from bson import ObjectId
from bson.errors import InvalidBSON, InvalidDocument
from bson.int64 import Int64
from bson.raw_bson import RawBSONDocument
from pymongo.errors import BulkWriteError, PyMongoError

from saferetry import _driver
from saferetry._steps import Steps
from saferetry.records.entries import AS_THEY_ARE, codec_of
from saferetry.records.troubles import is_passing

_MOST = 10_000  # statements that are kept
_MOST_MEMBERS = 100_000  # of a bulk
_RENEWED = (
    "getMore",
    "lsid",
    "maxTimeMS",
    "readConcern",
    "startTransaction",
    "txnNumber",
    "$clusterTime",
)  # in a command
_SAYS_NOTHING = ("opTime", "operationTime", "electionId", "$clusterTime")  # in a reply
_FOUND = ("n", "nInserted", "nMatched", "nRemoved", "nUpserted")  # how many documents, in a reply
# What is at work around this code: names of records, and something that is unique for each call of a function.
running: ContextVar[frozenset[object]] = ContextVar("saferetry_running", default=frozenset())


class _Statement(NamedTuple):
    """A call that has succeeded."""

    call: Callable[[], Any]
    arguments: Mapping[str, Any]
    sent: list[dict[str, Any]]  # its commands; a bulk makes its own, of its operations
    heard: list[int]  # what tells each reply from another one
    of: int  # the cursor that it went on with
    cursor: int  # that it left
    calls: frozenset[object]  # that it is part of, see `running`
    wrote: bool


class Statements:
    """What a transaction has done so far.

    Attributes:
        can_repeat: whether all of it can be made again: not after very many statements.
        wrote: how many writes have found something to write, by what they are part of, see `running`.
        reply: the last one to the statement at work.
    """

    def __init__(self, client: Any) -> None:
        self.can_repeat, self.wrote = True, Counter[object]()
        self._client, self._codec = client, codec_of(client)
        self._done: list[_Statement] = []
        # Of the statement at work: commands, what to send instead of the next ones, replies.
        self._sent, self._again, self._heard, self.reply = (
            list[Any](),
            list[Any](),
            list[int](),
            dict[str, Any](),
        )
        self._of, self._cursor = 0, 0  # the cursors that it went on with, and left
        self._cursors = dict[int, int]()  # ids that the handler has, and those in their place

    def __bool__(self) -> bool:
        return bool(self._done)

    def sending(self, command: MutableMapping[str, Any]) -> None:
        """Remember a command. If it is sent again, it says what it said before: the handler may have changed its documents."""
        if self._again:
            command.update(self._again.pop(0))
        if "getMore" in command:
            self._of = command["getMore"]
            command["getMore"] = Int64(self._cursors.get(self._of, self._of))
        self._sent.append(command)

    def heard(self, reply: Mapping[str, Any]) -> None:
        """Remember what a reply says."""
        self.reply, cursor = dict(reply), reply.get("cursor", {})
        self._cursor = cursor.get("id", 0)
        said = {name: reply[name] for name in sorted(reply) if name not in _SAYS_NOTHING}
        if cursor:
            said["cursor"] = [bool(self._cursor), cursor.get("firstBatch", cursor.get("nextBatch"))]
        try:
            self._heard.append(hash(bson.encode(said, codec_options=self._codec)))
        except _driver.NOT_SENT:  # types of the collection's own
            try:
                self._heard.append(hash(pickle.dumps(said)))
            except Exception:  # noqa: BLE001 - an answer that cannot be compared
                self.can_repeat = False

    def make(
        self, call: Callable[[], Any], arguments: Mapping[str, Any], again: _Statement | None = None
    ) -> Steps[Any]:
        """Make a call, and listen."""
        self._sent, self._heard, self.reply, self._of, self._cursor, bulk = (
            [],
            [],
            {},
            0,
            0,
            arguments["bulk"],
        )
        self._again = [*again.sent] if again else []
        if bulk is None or not hasattr(bulk, "collection"):  # `client.bulk_write`
            self.can_repeat = self.can_repeat and bulk is None
            if arguments.get("is_read"):
                _driver.read_batch_by_batch(arguments["func"])
            return (yield call)
        self.can_repeat = self.can_repeat and len(bulk.ops) <= _MOST_MEMBERS
        is_anything_left = _driver.rewind(arguments["func"], bulk)
        counts = _driver.closure_of(arguments["func"])["full_result"]
        try:
            if is_anything_left:
                yield call
        except PyMongoError:
            if not counts[
                "writeErrors"
            ]:  # else an unordered bulk has gone on after its transaction had ended
                raise
        if counts["writeErrors"]:
            raise BulkWriteError(counts)  # the driver would do so after this call
        # The server ends a transaction at the first refused member, so it is sent again without: as outside of one.
        counts["writeErrors"] = [error for _, error in sorted(getattr(bulk, "refused", {}).items())]
        self.reply = counts
        return None

    def keep(self, call: Callable[[], Any], arguments: Mapping[str, Any]) -> None:
        """Remember the call that was just made."""
        found = {**self.reply, **self.reply.get("lastErrorObject", {})}
        counts = [found[name] for name in _FOUND if name in found]
        wrote = not arguments.get("is_read") and (any(counts) or not counts)
        self.wrote.update(running.get() if wrote else ())
        self.can_repeat = self.can_repeat and len(self._done) < _MOST
        if not self.can_repeat:
            return
        if bulk := arguments["bulk"]:
            bulk.ops, sent = _copied(bulk.ops), []
            upserts = [operation for _, operation in bulk.ops]
        else:
            sent = [
                _copied({name: command[name] for name in command if name not in _RENEWED})
                for command in self._sent
            ]
            upserts = sent[-1].get("updates", sent) if sent else []
        made = {
            "index": 0,
            "_id": self.reply.get("lastErrorObject", {}).get("upserted"),
        }  # by `find_one_and_update`
        for document in [
            *self.reply.get("upserted", ()),
            *([made] if made["_id"] is not None else []),
        ]:
            _keep_id(upserts[document["index"]], document["_id"])
        cursor = self._cursor if arguments.get("is_read") else 0
        self._done.append(
            _Statement(call, arguments, sent, self._heard, self._of, cursor, running.get(), wrote)
        )
        self._heard = []  # a commit has replies, too

    def repeat(self) -> Steps[bool]:
        """Make all of them again; tell whether each answer was the same."""
        for statement in tuple(self._done):
            try:
                yield from self.make(statement.call, statement.arguments, again=statement)
            except (PyMongoError, *_driver.NOT_SENT) as exc:
                if is_passing(exc, has_worked=True):
                    raise
                return False
            if self._heard != statement.heard:
                return False
            self._cursors[statement.cursor] = self._cursor
        return self.can_repeat

    def forget(self, call: object = None) -> None:
        """Forget what a function inside the handler has done, or all. Cursors from before it have moved on, and stay there."""
        done, self._done, self.can_repeat = self._done, [], self.can_repeat or call is None
        cursors = set[int]()
        for statement in done if call else ():
            if call not in statement.calls or (statement.of and statement.of in cursors):
                self._done.append(statement)
                cursors.add(statement.cursor)
            elif statement.wrote:
                self.wrote.subtract(statement.calls)

    def was_sent(self, exc: Exception, arguments: Mapping[str, Any]) -> bool:
        """Tell whether an error came after something was sent: at a bulk's later part, or at a reply that cannot be decoded."""
        if isinstance(exc, InvalidBSON) or arguments["bulk"]:
            return isinstance(exc, InvalidBSON) or bool(self._heard)
        if isinstance(exc, InvalidDocument):  # also one that is too large
            return False
        encoder = _driver.closure_of(arguments["func"]).get("self", self._client)
        try:
            return bool(
                self._sent and bson.encode(self._sent[-1], codec_options=encoder.codec_options)
            )
        except _driver.NOT_SENT:
            return False


def _copied(value: Any) -> Any:
    """Return a copy of documents and lists that nobody else can change."""
    if type(value) is dict or (
        isinstance(value, Mapping) and not isinstance(value, RawBSONDocument)
    ):  # which stays as it is
        return {
            name: part if type(part) in AS_THEY_ARE else _copied(part)
            for name, part in value.items()
        }
    return [_copied(part) for part in value] if isinstance(value, list | tuple) else value


def _keep_id(upsert: dict[str, Any], made: Any) -> None:
    """Let an upsert make its document with the `_id` that the server had given it: the handler may have it."""
    field = "u" if "u" in upsert else "update"
    operators = upsert[field].items() if isinstance(upsert[field], Mapping) else ()
    if not isinstance(made, ObjectId) or any(
        name.startswith("$") and "_id" in fields for name, fields in operators
    ):
        return  # it comes from the upsert itself
    if isinstance(upsert[field], list):
        upsert[field].append({"$set": {"_id": {"$ifNull": ["$_id", made]}}})
        return
    upsert[field] = change = {**upsert[field]}  # it may be a `RawBSONDocument`
    if any(name.startswith("$") for name in change):
        change["$setOnInsert"] = {**change.get("$setOnInsert", {}), "_id": made}
    else:
        change["_id"] = made
