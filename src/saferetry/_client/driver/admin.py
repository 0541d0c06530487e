"""saferetry's own administrative commands."""

from functools import partial
from typing import Any

from pymongo.read_preferences import ReadPreference

from saferetry._base.steps import Steps
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.hooks import ClientHooks
from saferetry._client.driver.session import CommandObserver, observe
from saferetry._client.driver.types import Address, AnyClient, AnySession, Command, Document


class _WithoutStrictApi(CommandObserver):
    """Exempts commands from the application's strict Stable API, which lacks the ones we need."""

    def on_command(self, command: Command, connection: Connection, *, is_retryable: bool) -> None:  # noqa: ARG002
        command.pop("apiStrict", None)

    def on_no_server(self, exc: Exception, started: float) -> None:
        """Ignore the wait, which the caller limits."""

    def on_reply(self, reply: Document) -> None:
        pass


class _WithoutEncryption:
    """Stands in for a client, because automatic encryption refuses `$currentOp`."""

    _encrypter = None

    def __init__(self, client: AnyClient) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)


def encrypts_commands(client: AnyClient) -> bool:
    """Return whether a client passes its commands through automatic encryption."""
    return client._encrypter is not None and not client._encrypter._bypass_auto_encryption


def admin_command(
    client: AnyClient, command: Document, address: Address | None = None
) -> Steps[Document]:
    """Run a command once on `admin`, outside any transaction.

    Args:
        client: a saferetry client.
        command: the command. It is never encrypted, so it must hold no data of the application.
        address: the server; by default the primary or any mongos.
    """
    session: Any = client.start_session(causal_consistency=False)
    observe(session, _WithoutStrictApi())
    if encrypts_commands(client):
        session._client = _WithoutEncryption(client)
    try:
        return (yield from _send_to_admin(client, session, command, address))
    finally:
        # `end_session` would be a step, which a generator that is being closed cannot take.
        client._return_server_session(session._server_session)


def command_in_session(session: AnySession, command: Document) -> Steps[Document]:
    """Run a command once on `admin`, in the session's transaction."""
    return _send_to_admin(session.client, session, command, None)


def _send_to_admin(
    client: Any, session: AnySession, command: Document, address: Address | None
) -> Steps[Document]:
    """Run a command once on `admin`, bypassing saferetry's dispatch.

    It uses the default codec, with which session ids survive a round trip whatever the client's
    UUID representation.
    """

    def send(_session: AnySession, _server: object, conn: Any, _preference: object) -> Any:
        return conn.command("admin", dict(command), session=session, client=session.client)

    reply: Document = yield partial(
        super(ClientHooks, client)._retry_internal,
        send,
        session,
        bulk=None,
        operation=next(iter(command)),
        is_read=True,
        read_pref=ReadPreference.PRIMARY,
        address=address,
    )
    return reply
