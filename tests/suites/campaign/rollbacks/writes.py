"""Cases that use only the client. saferetry and plain PyMongo each run them on separate documents.

A call may raise, which leaves its outcome unknown. What it acknowledges must be stored as if the
statements had run once and in order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import BulkWriteError, DuplicateKeyError, PyMongoError

from saferetry.errors import RetryRefusedError
from tests.suites.campaign.awaiting import resolve
from tests.suites.campaign.rollbacks.deployments import DATABASE
from tests.suites.campaign.rollbacks.plans import Program, Statement, WriteCase

_DUPLICATE_KEY = 11000
_REDELIVERY_PAUSE = 0.2  # seconds
_MAX_ERRORS = 8
_FIELDS = ("v", "n", "note", "created")
_ENDED_BY_AN_ERROR = (Program.OVERLAPPING, Program.LARGE_SINK)
_INCREMENTS = ("inc", "count", "count and set")

# The fields of a document that statements change, or None if it does not exist.
State = dict[str, int] | None


@dataclass(slots=True)
class WriteRun:
    """One library's run of a case.

    Attributes:
        prefix: Begins the `_id` of each of its documents.
        acknowledged: How many of the statements calls have reported as done.
        sent: How many have been passed to a call.
        errors: The names of the errors that calls have raised.
    """

    case: WriteCase
    prefix: str
    acknowledged: int = 0
    sent: int = 0
    errors: list[str] = field(default_factory=list)

    def initial_documents(self) -> list[dict]:
        return [self._document(key, value) for key, value in self.case.initial.items()]

    async def run(self, client, sleep: Callable) -> None:
        """Send the statements as a consumer would, which polls again after an error."""
        case = self.case
        size = case.call_size
        while statements := case.statements[self.acknowledged : self.acknowledged + size]:
            self.sent = max(self.sent, self.acknowledged + len(statements))
            try:
                await self._call(client, statements)
            except (PyMongoError, RetryRefusedError) as exc:
                self.errors.append(name_of(exc))
                is_final = case.program in _ENDED_BY_AN_ERROR or isinstance(exc, RetryRefusedError)
                if is_final or len(self.errors) == _MAX_ERRORS:
                    return
                size += case.growth
                await resolve(sleep(_REDELIVERY_PAUSE))
            else:
                self.acknowledged += len(statements)

    def find_problem(self, stored: Mapping[str, dict], *, had_late_copy: bool) -> str | None:
        """Describe the first document that contradicts what the calls have reported.

        Args:
            stored: All documents by `_id`.
            had_late_copy: Whether a command arrived after the client had stopped waiting for it.
        """
        for key in sorted({statement.key for statement in self.case.statements}):
            document = stored.get(self._id(key))
            found = document and {name: document[name] for name in _FIELDS if name in document}
            if not self._is_possible(key, found, had_late_copy=had_late_copy):
                expected = self._states(key, self.acknowledged)[-1]
                return f"key {key} is {found} instead of {expected}, after the errors {self.errors}"
        return None

    def _is_possible(self, key: int, found: State, *, had_late_copy: bool) -> bool:
        case = self.case
        _initial, *sent = self._states(key, self.sent)
        acknowledged = self._states(key, self.acknowledged)
        if found == acknowledged[-1]:
            return True
        is_unknown = len(sent) >= len(acknowledged)
        # A copy that nobody waits for may run after later statements, with either library.
        may_be_reordered = len(sent) > 1 and (had_late_copy or bool(self.errors))
        if case.program not in _ENDED_BY_AN_ERROR:
            return (is_unknown or may_be_reordered) and found in self._written(key, sent)
        increments = sum(each.key == key and each.kind in _INCREMENTS for each in case.statements)
        is_once_at_most = (found or {}).get("n", 0) <= increments
        return (is_unknown or (len(sent) > 1 and had_late_copy)) and is_once_at_most

    def _written(self, key: int, states: list[State]) -> list[State]:
        """Return what blind writes can leave. Of several inserts, any may have come first."""
        if self.case.program is Program.INSERTS and key not in self.case.initial:
            return [{"v": each.value} for each in self.case.statements if each.key == key]
        return states

    def _states(self, key: int, count: int) -> list[State]:
        """Return a document's initial state, and that after each of its statements among these."""
        states = [{"v": self.case.initial[key]} if key in self.case.initial else None]
        for statement in self.case.statements[:count]:
            if statement.key == key:
                states.append(_apply(statement, states[-1]))
        return states

    async def _call(self, client, statements: Sequence[Statement]) -> None:
        collection = client[DATABASE][self.case.collection]
        if self.case.program is Program.INSERTS:
            documents = [self._document(each.key, each.value) for each in statements]
            await _insert_unless_stored(collection, documents)
        elif self.case.uses_client_bulk:
            requests = self._requests(statements, namespace=collection.full_name)
            await resolve(client.bulk_write(list(requests)))
        else:
            await resolve(collection.bulk_write(list(self._requests(statements))))

    def _requests(self, statements: Sequence[Statement], **options: str) -> Iterator[object]:
        for statement in statements:
            value = statement.value
            document = self._document(statement.key, value)
            query = {"alias" if statement.is_by_alias else "_id": document["_id"]}
            fields = {"alias": document["alias"], "v": value}
            newer = {"$cond": [{"$lt": ["$v", value]}, fields | query, "$$ROOT"]}
            upserts = {
                "upsert": {"$set": fields},
                "annotate": {"$set": {"note": value}},
                "count": {"$inc": {"n": 1}},
                "count and set": {"$inc": {"n": 1}, "$set": fields},
                "create or set": {"$set": fields, "$setOnInsert": {"created": value}},
                "keep newer": [{"$replaceWith": newer}],
            }
            match statement.kind:
                case "insert":
                    yield InsertOne(document, **options)
                case "replace":
                    yield ReplaceOne(query, fields, upsert=True, **options)
                case "delete":
                    yield DeleteOne(query, **options)
                case "set":
                    yield UpdateOne(query, {"$set": {"v": value}}, **options)
                case "advance":
                    yield UpdateOne({**query, "v": value}, {"$set": {"v": value + 1}}, **options)
                case "set if newer":
                    yield UpdateOne({**query, "v": {"$lt": value}}, {"$set": fields}, **options)
                case "inc":
                    yield UpdateOne(query, {"$inc": {"n": 1}}, **options)
                case kind:
                    yield UpdateOne(query, upserts[kind], upsert=True, **options)

    def _id(self, key: int) -> str:
        return f"{self.prefix}/{key}"

    def _document(self, key: int, value: int) -> dict:
        return {"_id": self._id(key), "alias": self._id(key), "v": value}


def name_of(error: Exception) -> str:
    """Return the type of an error, with the server's code if it has one."""
    code = getattr(error, "code", None)
    return f"{type(error).__name__} {code}" if code else type(error).__name__


async def _insert_unless_stored(collection, documents: list[dict]) -> None:
    try:
        if len(documents) == 1:
            await resolve(collection.insert_one(documents[0]))
        else:
            await resolve(collection.insert_many(documents, ordered=False))
    except DuplicateKeyError:
        pass
    except BulkWriteError as exc:
        codes = {error["code"] for error in exc.details["writeErrors"]}
        if codes != {_DUPLICATE_KEY} or exc.details["writeConcernErrors"]:
            raise


def _apply(statement: Statement, state: State) -> State:
    """Return what a statement makes of a document on a healthy server."""
    value = statement.value
    match statement.kind:
        case "insert":
            return state or {"v": value}
        case "upsert":
            return {**(state or {}), "v": value}
        case "annotate":
            return {**(state or {}), "note": value}
        case "count" | "count and set":
            assigned = {} if statement.kind == "count" else {"v": value}
            return {**(state or {}), **assigned, "n": (state or {}).get("n", 0) + 1}
        case "create or set":
            return {**(state or {"created": value}), "v": value}
        case "set if newer" | "keep newer":  # on documents that exist, and have no other field
            return {"v": max(state["v"], value)}
        case "replace":
            return {"v": value}
        case "set" if state:
            return {**state, "v": value}
        case "advance" if state and state["v"] == value:
            return {**state, "v": value + 1}
        case "inc" if state:
            return {**state, "n": state.get("n", 0) + 1}
        case "delete":
            return None
    return state
