"""Keeps a handler from building on an error whose cause a failover rolls back.

A caught duplicate key is a read: it says that the document exists. The replay omits the rejected
statement, so it would not notice that the document is gone, and the insert would be lost.
"""

from collections.abc import Hashable

from saferetry._client.driver.connection import Connection
from saferetry._client.driver.topology import election_id_of
from saferetry._client.driver.types import AnyClient


class RejectionGuard:
    """Tracks under which primary a transaction's statements were rejected.

    On a replica set, a majority commit under the same primary makes the cause durable too. mongos
    hides elections, so there a rejection counts only if it recurs after `wait_until_durable`.

    Attributes:
        is_sharded: whether the transaction runs through a mongos.
    """

    def __init__(self, client: AnyClient) -> None:
        self.is_sharded = False
        self._client = client
        self._primary: Hashable = None
        self._rejected_by: set[Hashable] = set()

    @property
    def may_be_rolled_back(self) -> bool:
        """Whether the primary has changed since a rejection."""
        return bool(self._rejected_by - {self._primary})

    def on_transaction_start(self, connection: Connection) -> None:
        """Note the primary. A transaction does not survive an election."""
        self.is_sharded = connection.is_mongos
        if not self.is_sharded:
            self._primary = (connection.address, election_id_of(self._client))

    def on_rejection(self) -> None:
        """Note that the handler has seen something that the replay will not repeat."""
        if self._primary is not None:
            self._rejected_by.add(self._primary)
