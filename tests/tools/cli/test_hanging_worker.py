"""A worker that is frozen in C code shows its stacks, and fails its liveness probe."""

import signal
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.suites.chaos.stacks import stacks_of
from tests.tools.cli.project import NO_KAFKA, NO_MONGODB, get, project

__all__ = ["project"]

pytestmark = pytest.mark.extended

FREEZING_APP = """
    import ctypes, gc, os, pathlib, threading, time

    def collect():
        # Without the GIL, a stuck thread stops the others only at the next garbage collection.
        while True:
            time.sleep(0.1)
            gc.collect()

    def freeze():
        while not pathlib.Path("freeze").exists():
            time.sleep(0.01)
        threading.Thread(target=collect, daemon=True).start()
        library = ctypes.PyDLL(None)  # its calls keep the GIL
        library.write(2, b"frozen\\n", 7)
        library.sleep(3600)

    threading.Thread(target=freeze, daemon=True).start()
    app = App("shop")
    app.topic("orders")(lambda message: None)
"""
SERVERS = {"MONGODB_URI": NO_MONGODB, "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS": NO_KAFKA}


def is_live(port, timeout):
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        connection.request("GET", "/livez")
        try:
            return connection.getresponse().status == 200
        except TimeoutError:
            return False


def test_a_frozen_worker_fails_its_probe_and_still_prints_its_stacks(project):
    module = project.module(FREEZING_APP)
    with project.worker("run", f"{module}:app", "--http", "127.0.0.1:0", **SERVERS) as worker:
        port = worker.port()
        assert get(port, "/livez")[0] == 200
        # Python 3.14 can cut short the stack of a thread that is still importing.
        worker.wait_until(lambda: "is not ready" in worker.log)
        (project.folder / "freeze").touch()
        worker.wait_until(lambda: "frozen" in worker.log and not is_live(port, timeout=1))
        worker.process.send_signal(signal.SIGUSR1)
        worker.wait_until(lambda: "in freeze" in worker.log and "in work" in worker.log)


@pytest.mark.slice
def test_the_chaos_runs_can_collect_those_stacks(project):
    module = project.module(FREEZING_APP)
    (project.folder / "freeze").touch()
    with project.worker("run", f"{module}:app", **SERVERS) as worker:
        worker.wait_until(lambda: "frozen" in worker.log)
        stacks = stacks_of(worker.process.pid, project.folder / "worker.log")
    assert "in freeze" in stacks
    assert "ative stacks" in stacks


def test_an_app_keeps_its_own_use_of_the_signal(project):
    module = project.module("""
        import signal

        signal.signal(signal.SIGUSR1, lambda *_: print("rotated", flush=True))
        app = App("shop")
        app.topic("orders")(lambda message: None)
    """)
    with project.worker("run", f"{module}:app", "--http", "127.0.0.1:0", **SERVERS) as worker:
        worker.port()
        worker.process.send_signal(signal.SIGUSR1)
        worker.wait_until(lambda: "rotated" in worker.log)
        assert worker.terminate() == 0
    assert "most recent call first" not in worker.log
