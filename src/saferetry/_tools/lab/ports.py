"""Gives each server a port that no other server of a demo or test on this machine gets.

That a port is unused is not enough: it also is while its server is starting, or has been killed. So
each process claims blocks of ports for its lifetime. The claim is a UDP socket on a block's first
port: it does not hinder TCP, and the kernel releases it however the process ends.
"""

import socket
import threading
from collections.abc import Iterator

from saferetry._tools.lab.process import LabError

# Below the ephemeral range, so that no outgoing connection takes the port of a restarting server.
_PORTS = range(20_000, 32_000)
_BLOCK_SIZE = 20


def _claim_blocks() -> Iterator[int]:
    """Yield the ports of one block after another, claiming each when it is needed."""
    for first in _PORTS[::_BLOCK_SIZE]:
        with socket.socket(type=socket.SOCK_DGRAM) as claim:
            if not _can_bind(claim, first):
                continue
            claim.detach()  # stays open until the process exits
        yield from range(first, first + _BLOCK_SIZE)


_own_ports = _claim_blocks()
_lock = threading.Lock()


def reserve_port() -> int:
    """Return an unused TCP port on 127.0.0.1, which stays reserved until this process exits.

    Raises:
        LabError: All ports are reserved or in use.
    """
    with _lock:
        for port in _own_ports:
            with socket.socket() as probe:
                if _can_bind(probe, port):
                    return port
    raise LabError(
        f"no port is left between {_PORTS.start} and {_PORTS.stop} on 127.0.0.1: "
        "wait for other demos or test runs to end"
    )


def _can_bind(probe: socket.socket, port: int) -> bool:
    try:
        probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True
