"""A sharded cluster on loopback: a config server, two shards and two mongos."""

from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from pymongo import MongoClient

from saferetry._demo.binaries import DEFAULT_SERIES, find_mongod, library_environment, pinned_mongod
from saferetry._demo.mongod import Mongod
from saferetry._demo.process import Process, free_port


@contextmanager
def sharded_cluster():
    """Start a cluster and yield the ports of its mongos routers.

    If the selected mongod has no mongos in its directory, the pinned release is used instead.
    """
    mongod = find_mongod().resolve()
    if not mongod.with_name("mongos").exists():
        mongod = pinned_mongod(DEFAULT_SERIES)
    with ExitStack() as stack:

        def replica_set(name, role):
            member = stack.enter_context(Mongod(replica_set=name, extra_args=[role], binary=mongod))
            return f"{name}/127.0.0.1:{member.port}"

        config = replica_set("configuration", "--configsvr")
        shards = [replica_set(name, "--shardsvr") for name in ("a", "b")]
        ports = [stack.enter_context(_mongos(mongod.with_name("mongos"), config)) for _ in range(2)]
        with MongoClient("127.0.0.1", ports[0]) as client:
            for shard in shards:
                client.admin.command("addShard", shard)
        yield ports


@contextmanager
def _mongos(binary, config):
    port = free_port()
    command = [
        str(binary),
        "--configdb",
        config,
        "--bind_ip",
        "127.0.0.1",
        "--port",
        str(port),
        "--nounixsocket",
    ]
    with TemporaryDirectory(prefix="saferetry-mongos-") as folder:
        process = Process(command, Path(folder) / "log", library_environment(binary))
        process.start()
        try:
            process.wait_for_port(port, 60)
            yield port
        finally:
            process.kill()
