"""`mongodb+srv://` names for local servers, answered within the process.

The first `SrvName` replaces dnspython's lookups for the rest of the process, because a client
that is still open looks its name up again every minute. No query reaches a real name server.
"""

from __future__ import annotations

import socket
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import dns.asyncresolver
import dns.message
import dns.name
import dns.resolver
import dns.rrset

# PyMongo accepts only hosts in the domain of the SRV name. 127.0.0.1 is in this one, so the
# hosts need no lookup of their own.
_DOMAIN = "0.0.1"
_TTL_SECONDS = 60

_names: dict[str, SrvName] = {}
_system_getaddrinfo = socket.getaddrinfo


class SrvName:
    """A unique name whose SRV records point to ports of 127.0.0.1.

    An SRV URI cannot have `directConnection`, so a client of a replica set goes on to the
    addresses that its members report, past any proxy. A proxy to a mongos stays in use.

    Args:
        ports: One for each SRV record. Without any, the name does not exist.
        txt: The options in the TXT record, such as "replicaSet=rs0".

    Attributes:
        uri: The connection string, to which "&option=value" can be appended.
        failed_lookups: How many lookups `failing` has made fail.
    """

    def __init__(self, *ports: int, txt: str | None = None) -> None:
        host = f"cluster-{uuid.uuid4().hex[:12]}.{_DOMAIN}"
        self.uri = f"mongodb+srv://{host}/?tls=false"
        self.failed_lookups = 0
        self._records = {
            "SRV": [f"0 0 {port} 127.0.0.1." for port in ports],
            "TXT": [f'"{txt}"'] if txt else [],
        }
        self._error: Exception | None = None
        self._failure_limit: int | None = None
        _names[host] = self
        dns.resolver.resolve = _resolve
        dns.asyncresolver.resolve = _resolve_async
        socket.getaddrinfo = _getaddrinfo

    @contextmanager
    def failing(
        self, error: Exception | None = None, *, times: int | None = None
    ) -> Iterator[None]:
        """Make the next `times` lookups in the block fail at once, or all. By default, time out."""
        self._failure_limit = None if times is None else self.failed_lookups + times
        self._error = error or dns.resolver.LifetimeTimeout(timeout=20.0, errors=[])
        try:
            yield
        finally:
            self._error = None

    def look_up(self, record_type: str) -> list[str]:
        """Return the records of one type, unless the lookup is to fail."""
        if self._error is not None and self.failed_lookups != self._failure_limit:
            self.failed_lookups += 1
            raise self._error
        return self._records[record_type]


def _resolve(query_name: str, record_type: str, **_options: object) -> dns.resolver.Answer:
    name = dns.name.from_text(query_name)
    known = _names.get(query_name.removeprefix("_mongodb._tcp."))
    records = known.look_up(record_type) if known else []
    if not records:
        raise dns.resolver.NXDOMAIN(qnames=[name])
    rrset = dns.rrset.from_text_list(name, _TTL_SECONDS, "IN", record_type, records)
    response = dns.message.make_response(dns.message.make_query(name, record_type))
    response.find_rrset(response.answer, name, rrset.rdclass, rrset.rdtype, create=True).update(
        rrset
    )
    return dns.resolver.Answer(name, rrset.rdtype, rrset.rdclass, response)


async def _resolve_async(
    query_name: str, record_type: str, **_options: object
) -> dns.resolver.Answer:
    return _resolve(query_name, record_type)


def _getaddrinfo(host: Any, *args: Any, **kwargs: Any) -> Any:
    """Answer that an SRV name has no address of its own."""
    if host in _names:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return _system_getaddrinfo(host, *args, **kwargs)
