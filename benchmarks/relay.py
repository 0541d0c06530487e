"""A TCP relay on loopback that delays all data, as a network between two machines does."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection

from saferetry._tools.lab.mongod import Mongod
from tests.support.replica_set import ReplicaSet

LOOPBACK = "loopback"
DELAY = "1 ms of delay each way"
NETWORKS = (LOOPBACK, DELAY)

_HOST = "127.0.0.1"
_CHUNK_SIZE = 1 << 20  # bytes


@contextmanager
def mongodb_uris(nodes: int = 1) -> Iterator[dict[str, str]]:
    """Run a replica set, and yield the URI of its primary on each network, with `w=majority`.

    The connections are direct, since a client would otherwise find its way around the relay.
    """
    with Mongod() if nodes == 1 else ReplicaSet(nodes, proxied=False) as server:
        primary = server if nodes == 1 else server.primary()
        with delayed(primary.port) as relay_port:
            yield {
                network: f"mongodb://{_HOST}:{port}/?directConnection=true&w=majority"
                for network, port in ((LOOPBACK, primary.port), (DELAY, relay_port))
            }


@contextmanager
def delayed(port: int, seconds: float = 0.001) -> Iterator[int]:
    """Yield a port that leads to `port`, with a delay of at least `seconds` each way.

    The relay has a process of its own, so that it does not share the client's interpreter lock.
    """
    context = get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_run, args=(port, seconds, sender), daemon=True)
    process.start()
    sender.close()  # so that the wait below ends if the process fails
    try:
        yield receiver.recv()
    finally:
        process.terminate()
        process.join()


def _run(port: int, seconds: float, parent: Connection) -> None:
    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection(_HOST, port)
        await asyncio.gather(
            _forward(reader, server_writer, seconds), _forward(server_reader, writer, seconds)
        )

    async def serve() -> None:
        server = await asyncio.start_server(connect, _HOST, 0, backlog=1_000)
        parent.send(server.sockets[0].getsockname()[1])
        await server.serve_forever()

    asyncio.run(serve())


async def _forward(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float
) -> None:
    """Pass on each chunk after the delay. Reading goes on meanwhile, so the delays overlap."""
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while data := await reader.read(_CHUNK_SIZE):
            loop.call_later(seconds, writer.write, data)
    loop.call_later(seconds, writer.close)
