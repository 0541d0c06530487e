"""A read-only view of a pooled connection."""

from typing import Any


class Connection:
    """The connection on which a command is sent."""

    __slots__ = ("_raw",)

    def __init__(self, raw: Any) -> None:
        self._raw = raw

    @property
    def address(self) -> tuple[str, int | None]:
        """The server's host and port."""
        host, port = self._raw.address
        return host, port

    @property
    def is_closed(self) -> bool:
        """Whether the driver has closed the socket."""
        return bool(self._raw.closed)

    @property
    def supports_retryable_writes(self) -> bool:
        """Whether the server is a replica set member or a mongos."""
        return bool(self._raw.is_repl or self.is_mongos)

    @property
    def is_replica_set_member(self) -> bool:
        """Whether the server is a member of a replica set."""
        return bool(self._raw.is_repl)

    @property
    def is_mongos(self) -> bool:
        """Whether the server is a mongos. Behind a load balancer only its service id shows that."""
        return bool(self._raw.is_mongos or self._raw.service_id)

    @property
    def is_load_balanced(self) -> bool:
        """Whether a load balancer has chosen the mongos, and may choose another next time."""
        return bool(self._raw.service_id)

    @property
    def max_wire_version(self) -> int:
        """The newest wire protocol version that the server speaks."""
        return int(self._raw.max_wire_version)
