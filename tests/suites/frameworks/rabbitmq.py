"""A disposable RabbitMQ on 127.0.0.1. Running this module downloads it from conda-forge."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from saferetry._tools.lab.ports import reserve_port
from tests.suites.frameworks.proof import ENVIRONMENTS, TIMEOUT
from tests.support.process import Process

VERSION = "4.2.5"

_PREFIX = ENVIRONMENTS / "rabbitmq-server"
_NODE = "rabbit@localhost"


@contextmanager
def running_rabbitmq(folder: Path) -> Iterator[int]:
    """Run a node without plugins, which keeps its data in a folder, and yield its AMQP port."""
    port, epmd_port, distribution_port = reserve_port(), reserve_port(), reserve_port()
    (folder / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{port}\n")
    # A node that Erlang has named neither starts a daemon of epmd, nor probes a public port.
    erlang_options = (
        f"-noinput -sname {_NODE} -start_epmd false -kernel inet_dist_use_interface {{127,0,0,1}} "
        f"inet_dist_listen_min {distribution_port} inet_dist_listen_max {distribution_port} "
        "-syslog protocol {rfc3164,udp,[{ip,{127,0,0,1}}]}"  # it opens a socket during the boot
    )
    environment = {
        "PATH": f"{_PREFIX / 'bin'}:{os.environ['PATH']}",
        "HOME": str(folder),  # for Erlang's cookie
        "ERL_CRASH_DUMP": str(folder / "erl_crash.dump"),
        "ERL_EPMD_PORT": str(epmd_port),
        "RABBITMQ_ALLOW_INPUT": "1",  # the script then becomes the server, so a kill reaches it
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_DIST_PORT": str(distribution_port),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "enabled_plugins"),
        "RABBITMQ_LOG_BASE": str(folder),
        "RABBITMQ_LOGS": "-",
        "RABBITMQ_MNESIA_BASE": str(folder / "data"),
        "RABBITMQ_NODENAME": _NODE,
        "RABBITMQ_SCHEDULER_BIND_TYPE": "u",  # not bound to cores, which the tests share
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": erlang_options,
    }
    commands = {
        epmd_port: [str(_PREFIX / "bin/epmd"), "-address", "127.0.0.1"],
        port: [str(_PREFIX / "lib/rabbitmq/sbin/rabbitmq-server")],
    }
    with ExitStack() as stack:
        for awaited_port, command in commands.items():
            process = Process(command, folder / "log", environment)
            process.start()
            stack.callback(process.kill)
            process.wait_for_port(awaited_port, TIMEOUT)
        yield port


async def download() -> None:
    # Free-threaded Python collects these tests too, and has no py-rattler.
    from rattler import Gateway, VirtualPackage, install, solve  # noqa: PLC0415

    downloads = _PREFIX / "downloads"
    shutil.rmtree(_PREFIX, ignore_errors=True)
    packages = await solve(
        ["conda-forge"],
        [f"rabbitmq-server=={VERSION}"],
        gateway=Gateway(cache_dir=downloads / "repodata"),
        virtual_packages=VirtualPackage.detect(),
    )
    await install(packages, _PREFIX, cache_dir=downloads / "packages", show_progress=False)
    shutil.rmtree(downloads)


if __name__ == "__main__":
    asyncio.run(download())
