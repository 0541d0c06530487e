"""Fault injection for users' tests: redelivery after a crash, and lost replies."""
# ruff: noqa: S101 - these helpers exist to assert

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest import mock

from pymongo.errors import AutoReconnect

from saferetry._driver.backend import backend_of
from saferetry._driver.binding import transaction_of
from saferetry._driver.hooks import intercept_replies
from saferetry._driver.types import AnyClient, AnySession, Document
from saferetry._idempotency.arguments import copy_if_possible
from saferetry._idempotency.store import RecordStore
from saferetry._identity.call import CallIdentity
from saferetry._steps import Steps
from saferetry._transaction.base import Transaction
from saferetry.errors import ConfigurationError

_WRITE_COMMANDS = ("insert", "update", "delete", "findAndModify")


def deliver_twice(handler: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a handler as a broker that redelivers would, and detect duplicated effects.

    The first call crashes before the commit, so whatever remains was written outside the
    transaction. The second must write as much as the first, and the third must not run. The
    idempotency key must be new, and nothing else may write in the meantime.

    Returns:
        The handler's result; for an async handler, an awaitable.

    Raises:
        AssertionError: something takes effect more than once. The message gives the remedy.

    Example:
        assert deliver_twice(refund, "order-1", amount=5) == "paid"
    """
    wrapper = getattr(handler, "_self_wrapper", None)  # a partial of `App._call`
    if wrapper is None:
        raise ConfigurationError(
            f"deliver_twice needs a function decorated with @app.once, not {handler!r}"
        )
    client = wrapper.func.__self__.client

    def deliver() -> Any:
        return handler(*copy_if_possible(args), **copy_if_possible(kwargs))

    return backend_of(client).run(_redeliver(client, handler.__name__, deliver))


def _redeliver(client: AnyClient, name: str, deliver: Callable[[], Any]) -> Steps[Any]:
    save = RecordStore.save
    write_counts: list[int] = []  # one for each attempt that reached the commit

    def crash_the_first_time(
        store: RecordStore, identity: CallIdentity, result: Any, session: AnySession
    ) -> Steps[None]:
        transaction = transaction_of(session)
        if isinstance(transaction, Transaction) and not transaction.nested_calls:
            write_counts.append(transaction.write_count(identity.digest))
            if len(write_counts) == 1:
                raise SystemExit
        return save(store, identity, result, session)

    before = yield from _all_documents(client)
    with mock.patch.object(RecordStore, "save", crash_the_first_time):
        with suppress(SystemExit):
            yield deliver
        after = yield from _all_documents(client)
        changed = {namespace for namespace, _ in before ^ after}
        assert not changed, (
            f"{name} writes to {', '.join(sorted(changed))} outside its transaction, so each "
            "attempt repeats that write. Use the app's client, and pass the handler's context to "
            "threads: asyncio.to_thread(f), pool.submit(copy_context().run, f)"
        )
        result = yield deliver
        yield deliver
    assert write_counts, f"{name} did nothing: if this was done before, use a new idempotency key"
    assert not write_counts[2:], (
        f"{name} ran again on redelivery: its idempotency key must be the same each time"
    )
    assert write_counts[1:] == write_counts[:1], (
        f"{name} wrote {write_counts[0]} times, and {sum(write_counts[1:])} times when it ran "
        "again after a rollback: a cache or its object must not remember what it has written"
    )
    return result


def _all_documents(client: AnyClient) -> Steps[set[tuple[str, str]]]:
    """Return the namespace and the `repr` of each of the application's documents."""
    found: set[tuple[str, str]] = set()
    databases = yield client.list_database_names
    for database in set(databases) - {"admin", "config", "local"}:
        for name in (yield client[database].list_collection_names):
            if not name.startswith(("system.", "saferetry_")):
                documents = yield client[database][name].find().to_list
                found.update((f"{database}.{name}", repr(document)) for document in documents)
    return found


@contextmanager
def lose_reply(client: AnyClient, times: int = 2) -> Iterator[None]:
    """Drop the replies to a client's next writes: they take effect, but it sees a network error.

    This affects commits, and writes outside transactions. It works with PyMongo's own clients
    too, needs a real server, and takes about half a second for each reply. PyMongo retries once by
    itself, so a single lost reply shows little.

    Raises:
        AssertionError: the block sent no such write.

    Example:
        with lose_reply(client):
            refund("order-1", amount=5)
    """
    lost = 0

    def drop_reply(command: Document) -> None:
        nonlocal lost
        names = ("commitTransaction",) if "autocommit" in command else _WRITE_COMMANDS
        if lost < times and next(iter(command)) in names:
            lost += 1
            raise AutoReconnect("connection closed: a test has dropped the reply")

    with intercept_replies(client, drop_reply):
        yield
    assert lost, "no reply was lost: this client sent no write to a server"
