"""`uwsgi_shop.py` under real uWSGI, which forks its workers without running Python's fork hooks."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow  # starts many processes

SHOP = Path(__file__).with_name("uwsgi_shop.py")
WORKERS = 4
ORDERS = 40  # a multiple of the number of threads


@contextmanager
def running_shop(uri: str, threads: int, folder: Path) -> Iterator[int]:
    """Start uWSGI with this many threads in each worker, and yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        command = [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", "--master", "--need-app"]
        command += [f"--processes={WORKERS}", f"--threads={threads}", f"--wsgi-file={SHOP}"]
        command += [f"--http-socket=fd://{listener.fileno()}", "--disable-logging"]
        server = subprocess.Popen(
            command,
            cwd=folder,
            env={**os.environ, "SHOP_URI": uri, "SHOP_THREADS": str(WORKERS * threads)},
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    try:
        yield port
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def post_order(port: int, view: str, number: int) -> int:
    """Send one request, and return its status."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request("POST", f"/{view}?order-{number}")
        return connection.getresponse().status


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("view", ["plain", "handler"])
def test_workers_store_every_order_and_share_no_session(
    mongod, admin, database_name, tmp_path, view, threads
):
    uri = f"mongodb://127.0.0.1:{mongod.port}/{database_name}?replicaSet=rs0"
    with (
        ThreadPoolExecutor(WORKERS * threads) as customers,
        running_shop(uri, threads, tmp_path) as port,
    ):
        statuses = set(customers.map(partial(post_order, port, view), range(ORDERS)))

    orders = admin[database_name].orders
    assert statuses == {HTTPStatus.CREATED}
    assert orders.count_documents({}) == ORDERS
    assert len(orders.distinct("worker")) == WORKERS
    sessions = [file.stem for file in tmp_path.iterdir()]
    assert len(sessions) == len(set(sessions)) > WORKERS
