"""One interface to the bulk writes of collections and clients, which can resume or restart."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, Literal, NamedTuple, TypeAlias

from bson.codec_options import CodecOptions

from saferetry._driver.closures import captured, rebind
from saferetry._driver.types import AnyCollection, Document

Kind: TypeAlias = Literal["insert", "update", "delete"]

_KINDS: tuple[Kind, ...] = ("insert", "update", "delete")  # by the driver's `op_type`
_STATEMENT_FIELDS = {"filter": "q", "updateMods": "u"}  # by their names in `bulkWrite`


class Namespace(NamedTuple):
    """The full name of a collection."""

    database: str
    collection: str


class Member(NamedTuple):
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
        self._ops = raw.ops
        self._excluded: dict[int, Document] = {}  # write errors, by the index of the member

    @property
    def is_ordered(self) -> bool:
        """Whether the first write error ends the bulk write."""
        return bool(self._raw.ordered)

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self._ops)

    @property
    def result(self) -> dict[str, Any]:
        """The counters and errors so far, like the `details` of the driver's exception."""
        result: dict[str, Any] = captured(self._send, "full_result")
        return result

    @property
    @abstractmethod
    def members(self) -> list[Member]:
        """The writes, in the application's order."""

    @property
    @abstractmethod
    def namespaces(self) -> set[Namespace]:
        """The collections that are written."""

    @property
    @abstractmethod
    def codec_options(self) -> CodecOptions[Any]:
        """The options with which the members are encoded."""

    @property
    @abstractmethod
    def write_errors(self) -> list[Document]:
        """The write errors of the latest send, each with the `index` of its member."""

    @abstractmethod
    def send(self, *arguments: Any) -> Any:
        """Send all remaining members; takes the place of the driver's closure."""

    def exclude(self, write_errors: Iterable[Document]) -> None:
        """Leave out the members with these errors from the next `rewind` on."""
        self._excluded.update({error["index"]: error for error in write_errors})

    def report_excluded(self) -> None:
        """Put the errors of the excluded members into the result, so the driver raises them."""
        self.result["writeErrors"] = [self._excluded[index] for index in sorted(self._excluded)]

    def rewind(self) -> bool:
        """Restart from the first member, and return whether there is any member to send."""
        end = min(self._excluded, default=self.size) if self.is_ordered else self.size
        indexes = [index for index in range(end) if index not in self._excluded]
        empty = {
            name: None if name == "error" else type(value)() for name, value in self.result.items()
        }
        rebind(self._send, "full_result", empty)
        self._raw.retrying = False
        self._raw.started_retryable_write = False
        self._raw.ops = [self._ops[index] for index in indexes]
        self._restart_with(indexes)
        return bool(indexes)

    @abstractmethod
    def _restart_with(self, indexes: list[int]) -> None:
        """Reset the driver's position, now that it has only the members with these indexes."""


class CollectionBulk(Bulk):
    """`Collection.insert_many` or `Collection.bulk_write`.

    The driver groups the members into runs of one kind, and sends each run in one or more batches.
    """

    @property
    def collection(self) -> AnyCollection:
        """The collection that is written."""
        collection: AnyCollection = self._raw.collection
        return collection

    @property
    def members(self) -> list[Member]:
        """The writes, in the application's order."""
        [namespace] = self.namespaces
        return [Member(_KINDS[kind], namespace, statement) for kind, statement in self._ops]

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

    @property
    def is_amid_ordered_updates(self) -> bool:
        """Whether an earlier attempt stopped in a run of updates whose order matters."""
        run = self._raw.current_run
        return self.is_ordered and run is not None and _KINDS[run.op_type] == "update"

    def send(self, *arguments: Any) -> Any:
        """Send all remaining members."""
        # PyMongo 4.9 to 4.20 treats a bulk write that never got a connection as one in progress:
        # it sends the first run, drops the others and reports success.
        self._raw.retrying = self._raw.current_run is not None
        return self._send(*arguments)

    def replace_members(self, replace: Callable[[Document], Document]) -> None:
        """Replace each member with what the function returns for it."""
        self._ops = [(kind, replace(member)) for kind, member in self._ops]

    def _restart_with(self, indexes: list[int]) -> None:
        raw = self._raw
        runs = list(filter(None, raw.gen_ordered() if raw.ordered else raw.gen_unordered()))
        for run in runs:
            run.index_map = [indexes[position] for position in run.index_map]
        rebind(self._send, "generator", iter(runs))
        raw.current_run = None
        raw.next_run = None


class ClientBulk(Bulk):
    """`MongoClient.bulk_write`. The driver wraps its errors in `ClientBulkWriteException`."""

    def __init__(self, raw: Any, send: Callable[..., Any]) -> None:
        super().__init__(raw, send)
        self._full_names: list[str] = raw.namespaces
        self._indexes = list(range(self.size))  # of the members that the driver has

    @property
    def members(self) -> list[Member]:
        """The writes, translated into the statements of a collection's bulk write."""
        return [
            _client_member(op, _split(full_name))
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
        """Send all remaining members."""
        self.result["error"] = None  # the driver would raise it even after a successful resend
        return self._send(*arguments)

    def report_excluded(self) -> None:
        """Report the excluded members, and give all results the application's indexes."""
        result = self.result
        result["writeErrors"] = [
            {name: value for name, value in error.items() if name != "index"} | {"idx": index}
            for index, error in sorted(self._excluded.items())
        ]
        for name in ("insertResults", "updateResults", "deleteResults"):
            result[name] = {self._indexes[sent]: each for sent, each in result[name].items()}

    def _restart_with(self, indexes: list[int]) -> None:
        self._indexes = indexes
        self._raw.namespaces = [self._full_names[index] for index in indexes]
        self._raw.total_ops = len(indexes)
        self._raw.idx_offset = 0


def _split(full_name: str) -> Namespace:
    database, _, collection = full_name.partition(".")
    return Namespace(database, collection)


def _client_member(op: Document, namespace: Namespace) -> Member:
    if "insert" in op:
        return Member("insert", namespace, op["document"])
    statement = {_STATEMENT_FIELDS.get(name, name): op[name] for name in op if name not in _KINDS}
    if "update" in op:
        return Member("update", namespace, statement)
    statement["limit"] = 0 if statement.pop("multi") else 1
    return Member("delete", namespace, statement)
