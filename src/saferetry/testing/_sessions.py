"""The application's own sessions on the in-memory client."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from saferetry._driver.binding import AmbientTransaction, ambient_session, transaction_of
from saferetry._driver.explicit_session import ExplicitSession
from saferetry._driver.types import AnyClient, AnySession


@contextmanager
def joined_transaction(
    client: AnyClient, session: AnySession | None
) -> Iterator[AmbientTransaction | None]:
    """Yield the handler's transaction, if any, for an operation with this `session=` argument.

    Raises:
        NotImplementedError: the session has a transaction outside any handler.
    """
    session = session or ambient_session(client)
    if not isinstance(session, ExplicitSession):
        yield transaction_of(session)
        return
    transaction = session.transaction_to_join()
    if transaction is None and session.in_transaction:
        raise NotImplementedError(
            "the in-memory client has transactions only inside a handler: call this code from "
            "one, or test it on a real server"
        )
    with session.statement_scope():
        yield transaction
