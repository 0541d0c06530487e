"""Closes the cursors of a transaction that has ended. The server keeps them, with their memory."""

from saferetry._client.driver.connection import Connection
from saferetry._client.driver.transaction import close_cursor_soon
from saferetry._client.driver.types import Address, AnyClient, Command, Document


class ServerCursors:
    """The open cursors of one session, including those of replays, which the driver never sees."""

    def __init__(self, client: AnyClient) -> None:
        self._client = client
        self._open: dict[int, tuple[Address, str]] = {}  # the server and the namespace, by id
        self._address: Address | None = None
        self._continued = 0

    def on_command(self, command: Command, connection: Connection) -> None:
        """Note a statement. One that starts a transaction supersedes all earlier cursors."""
        if "startTransaction" in command:
            self.close()
        self._address = connection.address
        self._continued = command.get("getMore", 0)

    def on_reply(self, reply: Document) -> None:
        """Note a cursor that was opened or exhausted."""
        cursor = reply.get("cursor")
        if not cursor or self._address is None:
            return
        if cursor["id"]:
            self._open.setdefault(cursor["id"], (self._address, cursor["ns"]))
        else:
            self._open.pop(self._continued, None)

    def close(self) -> None:
        """Have all open cursors closed in the background."""
        cursors, self._open = self._open, {}
        for cursor_id, (address, namespace) in cursors.copy().items():  # a reply may be arriving
            close_cursor_soon(self._client, cursor_id, address, namespace)
