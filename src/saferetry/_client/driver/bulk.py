"""One interface to the bulk writes of collections and clients, which can resume or restart.

The results of bulk writes, their exceptions and the errors inside those are converted here too.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from operator import itemgetter
from typing import Any, Literal, NamedTuple

from bson.codec_options import CodecOptions
from pymongo import helpers_shared
from pymongo.errors import (
    BulkWriteError,
    ClientBulkWriteException,
    OperationFailure,
    PyMongoError,
    WriteError,
)
from pymongo.results import InsertOneResult

from saferetry._base.closures import captured, rebind
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyCollection, Document, FinalDocument

type Kind = Literal["insert", "update", "delete"]
type _Rewrite = Callable[[Document], Document]

_KINDS: tuple[Kind, ...] = ("insert", "update", "delete")  # by the driver's `op_type`
_STATEMENT_FIELDS = {"filter": "q", "updateMods": "u"}  # by their names in `bulkWrite`


class Namespace(NamedTuple):
    """The full name of a collection."""

    database: str
    collection: str


class WriteOperation(NamedTuple):
    """One write of a bulk write.

    Attributes:
        kind: what it does. A replacement is an update.
        namespace: the collection that it targets.
        statement: the inserted document, or a statement of an `update` or `delete` command.
    """

    kind: Kind
    namespace: Namespace
    statement: Document


class Bulk(ABC):
    """Wraps the driver's bulk object together with the closure that sends it."""

    def __init__(self, raw: Any, send: Callable[..., Any]) -> None:
        self._raw = raw
        self._send = send
        self._originals = raw.ops
        self._ops = raw.ops
        self._is_detached = False
        self._excluded: dict[int, Document] = {}  # write errors, by the index of the operation
        self._substituted: list[tuple[list[Any], int, object]] = []  # list, position, original

    @property
    def is_ordered(self) -> bool:
        """Whether the first write error ends the bulk write."""
        return bool(self._raw.ordered)

    @property
    def is_own(self) -> bool:
        """Whether it inserts saferetry's own final documents."""
        return all(type(op) is FinalDocument for _, op in self._ops)

    @property
    def size(self) -> int:
        """The number of operations."""
        return len(self._ops)

    @property
    def only_deletes(self) -> bool:
        """Whether all its operations are deletes."""
        return all(kind in ("delete", _KINDS.index("delete")) for kind, _ in self._ops)

    @property
    def only_inserts(self) -> bool:
        """Whether all its operations are inserts."""
        return all(kind in ("insert", _KINDS.index("insert")) for kind, _ in self._ops)

    @cached_property
    def has_upsert(self) -> bool:
        """Whether any of its operations is an upsert."""
        inserts = ("insert", _KINDS.index("insert"))
        return any(kind not in inserts and op.get("upsert") for kind, op in self._ops)

    @property
    def excluded_count(self) -> int:
        """The number of operations that `exclude` has left out."""
        return len(self._excluded)

    @property
    def let(self) -> Document | None:
        """The variables that the operations may use."""
        variables: Document | None = self._raw.let
        return variables

    @property
    def result(self) -> dict[str, Any]:
        """The counters and errors so far, like the `details` of the driver's exception."""
        result: dict[str, Any] = captured(self._send, "full_result")
        return result

    @property
    @abstractmethod
    def writes(self) -> list[WriteOperation]:
        """The writes, in the application's order."""

    @property
    @abstractmethod
    def namespaces(self) -> set[Namespace]:
        """The collections that are written."""

    @property
    @abstractmethod
    def codec_options(self) -> CodecOptions[Any]:
        """The options with which the operations are encoded."""

    @property
    @abstractmethod
    def write_errors(self) -> list[Document]:
        """The write errors of the latest send, each with the `index` of its operation."""

    @abstractmethod
    def send(self, *arguments: Any) -> Any:
        """Send all remaining operations; takes the place of the driver's closure."""

    @property
    def outcome(self) -> dict[str, Any]:
        """The counters of the latest send, and in `upserted` its pairs of index and `_id`."""
        counters = {name: int(n) for name, n in self.result.items() if name.startswith("n")}
        return {**counters, "upserted": sorted(self._upserted_ids().items())}

    def run(self, send: Callable[[], Any]) -> Steps[None]:
        """Call the driver. Write errors are not raised, but left in `write_errors`."""
        yield send

    def detach(self, copy: Callable[[Any], Any], complete: _Rewrite) -> None:
        """Stop using the application's objects from the next `rewind` on. Idempotent.

        Args:
            copy: returns a private copy of a value.
            complete: returns the final form of a document to insert.
        """
        if not self._is_detached:
            self._ops = self._copied_ops(copy, complete)
            self._raw.let = copy(self._raw.let)
            self._raw.comment = copy(self._raw.comment)
            self._is_detached = True

    def replace_write(self, index: int, rewrite: _Rewrite) -> None:
        """Replace an operation, in the form in which it is sent, with what the function returns."""
        kind, op = self._ops[index]
        self._ops[index] = (kind, rewrite(op))

    def substitute(self, entries: list[Any], position: int, entry: object) -> None:
        """Replace an entry of the driver's list of operations until `restore_statements`."""
        self._substituted.append((entries, position, entries[position]))
        entries[position] = entry

    def restore_statements(self) -> None:
        """Undo `substitute`."""
        while self._substituted:
            entries, position, original = self._substituted.pop()
            entries[position] = original

    def exclude(self, write_errors: Iterable[Document]) -> None:
        """Leave out the operations with these errors from the next `rewind` on."""
        self._excluded.update({error["index"]: error for error in write_errors})

    def report_excluded(self) -> None:
        """Put the errors of the excluded operations into the result, so the driver raises them."""
        indexes = sorted(self._excluded)[: 1 if self.is_ordered else None]
        self.result["writeErrors"] = [
            {**self._excluded[index], "op": self._originals[index][1]} for index in indexes
        ]

    def rewind(self, only: Iterable[int] | None = None) -> bool:
        """Restart from the first operation, and return whether there is any operation to send.

        Args:
            only: the indexes of the operations to send, in ascending order; by default all.
        """
        end = min(self._excluded, default=self.size) if self.is_ordered else self.size
        indexes = list(range(end)) if only is None else [index for index in only if index < end]
        if self._excluded:
            indexes = [index for index in indexes if index not in self._excluded]
        rebind(self._send, "full_result", self._empty_result())
        self._raw.retrying = False
        self._raw.started_retryable_write = False
        self._raw.ops = [self._ops[index] for index in indexes]
        self._restart_with(indexes)
        return bool(indexes)

    def _empty_result(self) -> dict[str, Any]:
        result = self.result
        return {name: None if name == "error" else type(result[name])() for name in result}

    @abstractmethod
    def _copied_ops(self, copy: _Rewrite, complete: _Rewrite) -> list[tuple[Any, Document]]:
        """Return copies of the operations, with `complete` applied to each inserted document."""

    @abstractmethod
    def _upserted_ids(self) -> dict[int, object]:
        """Return the `_id` of each upserted document, by the index of its operation."""

    @abstractmethod
    def _restart_with(self, indexes: list[int]) -> None:
        """Reset the driver's position, now that it has only the operations with these indexes."""


class CollectionBulk(Bulk):
    """`Collection.insert_many` or `Collection.bulk_write`.

    The driver groups the writes into runs of one kind, and sends each run in one or more batches.
    """

    @property
    def collection(self) -> AnyCollection:
        """The collection that is written."""
        collection: AnyCollection = self._raw.collection
        return collection

    @property
    def writes(self) -> list[WriteOperation]:
        """The writes, in the application's order."""
        [namespace] = self.namespaces
        return [WriteOperation(_KINDS[kind], namespace, statement) for kind, statement in self._ops]

    @property
    def namespaces(self) -> set[Namespace]:
        """The one collection that is written."""
        return {Namespace(self.collection.database.name, self.collection.name)}

    @property
    def codec_options(self) -> CodecOptions[Any]:
        """The collection's options."""
        return self.collection.codec_options

    @property
    def write_errors(self) -> list[Document]:
        """The write errors of the latest send."""
        return list(self.result["writeErrors"])

    def send(self, *arguments: Any) -> Any:
        """Send all remaining operations."""
        # PyMongo 4.9 to 4.21 treats a bulk write that never got a connection as one in progress:
        # it sends the first run, drops the others and reports success.
        self._raw.retrying = self._raw.current_run is not None
        return self._send(*arguments)

    def _copied_ops(self, copy: _Rewrite, complete: _Rewrite) -> list[tuple[Any, Document]]:
        if self.is_own:
            return list(self._ops)
        insert = _KINDS.index("insert")
        return [
            (kind, complete(copy(op)) if kind == insert else copy(op)) for kind, op in self._ops
        ]

    def _upserted_ids(self) -> dict[int, object]:
        return {each["index"]: each["_id"] for each in self.result["upserted"]}

    def _restart_with(self, indexes: list[int]) -> None:
        raw = self._raw
        runs = list(filter(None, raw.gen_ordered() if raw.ordered else raw.gen_unordered()))
        if indexes != list(range(self.size)):
            for run in runs:
                run.index_map = [indexes[position] for position in run.index_map]
        rebind(self._send, "generator", iter(runs))
        raw.current_run = None
        raw.next_run = None


class ClientBulk(Bulk):
    """`MongoClient.bulk_write`. The driver wraps its errors in `ClientBulkWriteException`."""

    def __init__(self, raw: Any, send: Callable[..., Any]) -> None:
        super().__init__(raw, send)
        raw.ops = list(raw.ops)  # a resend replaces some, but `writes` stay the application's
        self._full_names: list[str] = raw.namespaces
        self._is_verbose: bool = raw.verbose_results
        self._indexes = list(range(self.size))  # of the operations that the driver has

    @property
    def writes(self) -> list[WriteOperation]:
        """The writes, translated into the statements of a collection's bulk write."""
        return [
            _client_write(op, _split(full_name))
            for (_, op), full_name in zip(self._ops, self._full_names, strict=True)
        ]

    @property
    def namespaces(self) -> set[Namespace]:
        """The collections that are written."""
        return set(map(_split, set(self._full_names)))

    @property
    def codec_options(self) -> CodecOptions[Any]:
        """The client's options."""
        options: CodecOptions[Any] = self._raw.client.codec_options
        return options

    @property
    def write_errors(self) -> list[Document]:
        """The write errors of the latest send, with `index` added."""
        errors = self.result["writeErrors"]
        return [{**error, "index": self._indexes[error["idx"]]} for error in errors]

    def send(self, *arguments: Any) -> Any:
        """Send all remaining operations."""
        self.result["error"] = None  # the driver would raise it even after a successful resend
        return self._send(*arguments)

    @property
    def outcome(self) -> dict[str, Any]:
        """The totals, and each operation's counters if the application asked for them."""
        outcome = super().outcome
        if self._is_verbose:
            results = {**self.result["updateResults"], **self.result["deleteResults"]}
            outcome["operations"] = [
                (each.raw_result.get("n"), each.raw_result.get("nModified"))
                for _, each in sorted(results.items())
            ]
        return outcome

    def run(self, send: Callable[[], Any]) -> Steps[None]:
        """Call the driver, and raise a top-level error without its wrapper."""
        # Only verbose results tell which `_id` the server has generated.
        if self._is_detached and any(op.get("upsert") for _, op in self._ops):
            self._raw.verbose_results = True
        try:
            yield send
        except ClientBulkWriteException as exc:
            if not isinstance(exc.error, PyMongoError):
                raise
            self.result["error"] = exc.error
        except AttributeError as exc:
            # PyMongo 4.17 to 4.21 reads `code` from a network error of the results cursor.
            if not isinstance(exc.__context__, PyMongoError):
                raise
            self.result["error"] = exc.__context__
        finally:
            self._raw.verbose_results = self._is_verbose
        if isinstance(error := self.result["error"], Mapping):
            self.result["error"] = OperationFailure(error["errmsg"], error.get("code"), error)
        if self.result["error"]:
            raise self.result["error"]

    def wrap(self, exc: PyMongoError) -> ClientBulkWriteException | None:
        """Return the driver's exception for an error of the latest `run`; None for any other."""
        details = self._empty_result()
        if isinstance(exc, BulkWriteError) and self.write_errors:
            details["writeErrors"] = list(map(_with_idx, exc.details["writeErrors"]))
        elif exc is self.result["error"]:
            details["error"] = exc
        else:
            return None
        return ClientBulkWriteException(details, self._is_verbose)

    def report_excluded(self) -> None:
        """Report the excluded operations, and give all results the application's indexes."""
        super().report_excluded()
        result = self.result
        result["writeErrors"] = list(map(_with_idx, result["writeErrors"]))
        # The driver puts the namespace's number into each operation that it sends.
        numbers = {name: number for number, name in enumerate(dict.fromkeys(self._full_names))}
        for error in result["writeErrors"]:
            number = numbers[self._full_names[error["idx"]]]
            error["op"] = {**error["op"], next(iter(error["op"])): number}
        # As in PyMongo, where operations that an ordered bulk write never reached count too.
        result["anySuccessful"] = len(result["writeErrors"]) < self.size
        for name in ("insertResults", "updateResults", "deleteResults"):
            results = result[name] if self._is_verbose else {}
            result[name] = {self._indexes[sent]: each for sent, each in results.items()}
        for index, each in (result["updateResults"] | result["deleteResults"]).items():
            each.raw_result["idx"] = index
        for index in result["insertResults"]:
            inserted_id = self._originals[index][1]["document"].get("_id")
            result["insertResults"][index] = InsertOneResult(inserted_id, acknowledged=True)

    def _copied_ops(self, copy: _Rewrite, complete: _Rewrite) -> list[tuple[Any, Document]]:
        copies = ((kind, copy(op)) for kind, op in self._ops)
        return [
            (kind, {**op, "document": complete(op["document"])} if kind == "insert" else op)
            for kind, op in copies
        ]

    def _upserted_ids(self) -> dict[int, object]:
        results = self.result["updateResults"].items()
        return {self._indexes[sent]: each.upserted_id for sent, each in results if each.did_upsert}

    def _restart_with(self, indexes: list[int]) -> None:
        self._indexes = indexes
        self._raw.namespaces = [self._full_names[index] for index in indexes]
        self._raw.total_ops = len(indexes)
        self._raw.idx_offset = 0


def _with_idx(error: Document) -> Document:
    """Return a write error with its operation's index under the name that a client's bulk uses."""
    return {name: error[name] for name in error if name != "index"} | {"idx": error["index"]}


def _split(full_name: str) -> Namespace:
    database, _, collection = full_name.partition(".")
    return Namespace(database, collection)


def _client_write(op: Document, namespace: Namespace) -> WriteOperation:
    if "insert" in op:
        return WriteOperation("insert", namespace, op["document"])
    statement = {_STATEMENT_FIELDS.get(name, name): op[name] for name in op if name not in _KINDS}
    if "update" in op:
        return WriteOperation("update", namespace, statement)
    statement["limit"] = 0 if statement.pop("multi") else 1
    return WriteOperation("delete", namespace, statement)


def unwrap(exc: PyMongoError) -> PyMongoError:
    """Return the error that has interrupted a client's bulk write, or else the argument."""
    if isinstance(exc, ClientBulkWriteException) and isinstance(exc.error, PyMongoError):
        return exc.error
    return exc


def wrap(exc: PyMongoError, bulk: Bulk | None) -> PyMongoError:
    """Return an error as the driver raises it for a command of this bulk write."""
    if not isinstance(bulk, ClientBulk) or isinstance(exc, ClientBulkWriteException):
        return exc
    bulk.result["error"] = exc
    wrapper = _exception_for(bulk)
    wrapper.__cause__ = exc
    return wrapper


def deferred_error(bulk: Bulk) -> PyMongoError | None:
    """Return the exception that the driver is about to raise for a finished bulk write, if any."""
    result = bulk.result
    if result["writeErrors"] or result["writeConcernErrors"] or result.get("error"):
        return _exception_for(bulk)
    return None


def write_errors_in(reply: Document) -> list[WriteError]:
    """Return the write errors in the reply to a write command, including `bulkWrite`."""
    errors = reply.get("writeErrors", ())
    if reply.get("nErrors"):
        errors = [result for result in reply["cursor"]["firstBatch"] if not result["ok"]]
    return [WriteError(error.get("errmsg", ""), error.get("code"), error) for error in errors]


def raise_write_concern_error(reply: Document) -> None:
    """Raise a reply's write concern error, if it has one, with the driver's type and labels."""
    if "writeConcernError" in reply:
        error = dict(reply["writeConcernError"])  # the driver cannot label a raw document
        helpers_shared._check_write_command_response(
            {**reply, "writeErrors": [], "writeConcernError": error}
        )


def _exception_for(bulk: Bulk) -> PyMongoError:
    result = bulk.result
    if isinstance(bulk, ClientBulk):
        result["writeErrors"].sort(key=itemgetter("idx"))
        return ClientBulkWriteException(result, bulk._raw.verbose_results)
    result["writeErrors"].sort(key=itemgetter("index"))
    return BulkWriteError(result)
