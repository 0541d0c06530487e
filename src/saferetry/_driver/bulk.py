"""A collection's bulk write (`insert_many`, `bulk_write`) that can be resumed or restarted."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from saferetry._driver.closures import captured, rebind
from saferetry._driver.types import AnyCollection, AnySession, Document
from saferetry._steps import Steps

_UPDATE = 1  # the `op_type` of a run of updates


class Bulk:
    """Wraps the driver's bulk object together with the closure that sends it.

    The driver groups the members into runs of one kind, and sends each run in one or more batches.
    """

    def __init__(self, raw: Any, send: Callable[..., Any]) -> None:
        self._raw = raw
        self._send = send
        self._excluded: dict[int, Document] = {}  # write errors, by the index of the member

    @property
    def collection(self) -> AnyCollection:
        """The collection that is written."""
        collection: AnyCollection = self._raw.collection
        return collection

    @property
    def is_ordered(self) -> bool:
        """Whether the first write error ends the bulk write."""
        return bool(self._raw.ordered)

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self._raw.ops)

    @property
    def members(self) -> list[dict[str, Any]]:
        """The inserted documents and the update and delete statements, as the server gets them."""
        return [member for _, member in self._raw.ops]

    @property
    def result(self) -> dict[str, Any]:
        """The counters and errors so far, in the form of `BulkWriteError.details`."""
        result: dict[str, Any] = captured(self._send, "full_result")
        return result

    @property
    def is_amid_ordered_updates(self) -> bool:
        """Whether an earlier attempt stopped in a run of updates whose order matters."""
        run = self._raw.current_run
        return self.is_ordered and run is not None and run.op_type == _UPDATE

    def send(self, *arguments: Any) -> Any:
        """Send all remaining members; takes the place of the driver's closure."""
        # PyMongo 4.9 to 4.20 treats a bulk write that never got a connection as one in progress:
        # it sends the first run, drops the others and reports success.
        self._raw.retrying = self._raw.current_run is not None
        return self._send(*arguments)

    def replace_members(self, replace: Callable[[Document], Document]) -> None:
        """Replace each member with what the function returns for it."""
        self._raw.ops = [(kind, replace(member)) for kind, member in self._raw.ops]

    def exclude(self, write_errors: Iterable[Document]) -> None:
        """Leave out the members with these errors from now on."""
        self._excluded.update({error["index"]: error for error in write_errors})

    def report_excluded(self) -> None:
        """Put the errors of the excluded members into the result, so the driver raises them."""
        self.result["writeErrors"] = [self._excluded[index] for index in sorted(self._excluded)]

    def rewind(self) -> bool:
        """Restart from the first member, and return whether there is any member to send."""
        raw = self._raw
        end = min(self._excluded, default=self.size) if raw.ordered else self.size
        runs = []
        for run in raw.gen_ordered() if raw.ordered else raw.gen_unordered():
            positions = [
                position
                for position, index in enumerate(run.index_map)
                if index < end and index not in self._excluded
            ]
            run.index_map = [run.index_map[position] for position in positions]
            run.ops = [run.ops[position] for position in positions]
            if positions:
                runs.append(run)
        empty = {name: type(value)() for name, value in self.result.items()}
        rebind(self._send, "generator", iter(runs))
        rebind(self._send, "full_result", empty)
        raw.current_run = None
        raw.next_run = None
        raw.retrying = False
        raw.started_retryable_write = False
        return bool(runs)

    def neutralize_no_ops(self, session: AnySession, conn: Any) -> Steps[None]:
        """Keep the updates that changed nothing from being evaluated again in a resend.

        The server deduplicates only updates that had an effect. The others would run again and
        see the changes of their successors. A probe with an unknown operator, under the same
        `txnNumber`, tells them apart without writing: executed statements are answered from the
        session's history, and all others fail to parse.
        """
        run = self._raw.current_run
        first = run.idx_offset
        members = run.ops[first : first + conn.max_write_batch_size]
        database = self.collection.database
        # Automatic encryption rejects the unknown operator before it reaches the server.
        if len(members) <= 1 or database.client.options.auto_encryption_opts:
            return
        probe = {
            "update": self.collection.name,
            "updates": [{"q": {}, "u": {"$saferetry": 1}}] * len(members),
            "ordered": False,
        }
        reply = yield lambda: conn.command(
            database.name, probe, session=session, client=database.client, retryable_write=True
        )
        no_effect = {error["index"] for error in reply.get("writeErrors", ())}
        last_effect = max(set(range(len(members))) - no_effect, default=0)
        for index in no_effect & set(range(last_effect)):
            run.ops[first + index] = _as_no_op(members[index])


def _as_no_op(update: Document) -> Document:
    """Return an update statement that matches the same documents and changes nothing."""
    options = {name: value for name, value in update.items() if name != "arrayFilters"}
    return {**options, "u": {"$setOnInsert": {"x": 1}}, "upsert": False}
