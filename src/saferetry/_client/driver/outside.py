"""Says which transactions the running code has stepped out of, and reports its writes."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Any

from pymongo.asynchronous.mongo_client import AsyncMongoClient
from pymongo.synchronous.mongo_client import MongoClient

from saferetry._base.signatures import signature_of
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.binding import AmbientTransaction, current_transaction
from saferetry._client.driver.operation import WRITE_COMMANDS, Operation
from saferetry._client.driver.types import AnyClient

Watcher = Callable[[Operation], AbstractContextManager[None]]

# The transactions that `outside_transaction` blocks have left, outermost first. Tasks inherit them,
# and so do handlers that are called in such a block.
left_transactions: ContextVar[tuple[AmbientTransaction, ...]] = ContextVar(
    "saferetry_left_transactions", default=()
)


def is_in_handler() -> bool:
    """Return whether a handler waits for the running code, inside its transaction or outside."""
    transactions = (current_transaction.get(), *left_transactions.get())
    return any(each is not None and not each.has_ended for each in transactions)


def watch_outside_writes(watch: Watcher) -> None:
    """Let any client's write in such a block run in the context from `watch`."""
    watch_operations(
        lambda operation: watch(operation) if may_write(operation) else nullcontext(),
        is_wanted=left_transactions.get,
    )


def watch_operations(watch: Watcher, *, is_wanted: Callable[[], object]) -> None:
    """Patch PyMongo, so that any client's operation runs in the context from `watch`, if wanted.

    The operation that `watch` gets is only a description, and must not be sent.
    """
    from wrapt import wrap_function_wrapper  # noqa: PLC0415 - the client alone does not need it

    def send(
        original: Callable[..., Any], client: AnyClient, args: tuple[object, ...], kwargs: Any
    ) -> Any:
        if not is_wanted():
            return original(*args, **kwargs)
        arguments = signature_of(original).bind(*args, **kwargs).arguments
        arguments["is_read"] = "read_pref" in arguments
        operation = Operation(client, original, {"bulk": None, **arguments})
        if is_async(client):
            return _send_async(watch(operation), lambda: original(*args, **kwargs))
        with watch(operation):
            return original(*args, **kwargs)

    for client_class in (MongoClient, AsyncMongoClient):
        for method in ("_retryable_write", "_retryable_read"):
            wrap_function_wrapper(client_class, method, send)


async def _send_async(
    context: AbstractContextManager[None], send: Callable[[], Awaitable[Any]]
) -> Any:
    with context:
        return await send()


def may_write(operation: Operation) -> bool:
    """Return whether it is a write, an aggregation with an output, or any `Database.command`."""
    return not operation.is_read or operation.is_run_command or operation.is_aggregate_write


def targets_of(operation: Operation) -> set[str]:
    """Return the full names of the collections that it writes, or else reads; none if unknown."""
    if operation.is_aggregate_write:
        return _output_of(operation)
    if operation.is_run_command or operation.name == "rename":  # which may replace a collection
        return set()
    if operation.bulk is not None:
        return set(map(".".join, operation.bulk.namespaces))
    return {operation.target} if operation.target else set()


def changes_only_documents(write: Operation) -> bool:
    """Return whether a write needs no lock on a whole collection, for which a read would count."""
    if write.is_aggregate_write:
        return "$merge" in write._closure.__self__._pipeline[-1]
    return write.name in WRITE_COMMANDS and not write.is_run_command


def _output_of(aggregation: Operation) -> set[str]:
    command = aggregation._closure.__self__
    stage = command._pipeline[-1]
    output = stage.get("$out", stage.get("$merge"))
    if isinstance(output, Mapping):
        output = output.get("into", output)
    if not isinstance(output, Mapping):
        output = {"coll": output}
    return {f"{output.get('db', command._database.name)}.{output.get('coll')}"}
