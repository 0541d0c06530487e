"""Pausing a child process."""

import signal
import sys
from pathlib import Path

import pytest

from tests.support import eventually
from tests.support.process import Process

# Hashing releases the GIL, so the threads run in parallel, as those of a server do.
BUSY_THREADS = """
import hashlib, os, threading
def work():
    while True:
        hashlib.sha256(bytes(1_000_000))
for _ in range(4):
    threading.Thread(target=work).start()
print(os.getpid(), flush=True)
"""
STOPS_ITSELF = """
import signal
print("stopping", flush=True)
signal.raise_signal(signal.SIGSTOP)
"""


@pytest.fixture
def start(tmp_path):
    """Provide a function that runs a Python program until the end of the test."""
    processes = []

    def start(program):
        process = Process([sys.executable, "-c", program], tmp_path / "log")
        processes.append(process)
        process.start()
        return process

    yield start
    for process in processes:
        process.kill()


def thread_states(pid):
    stats = Path(f"/proc/{pid}/task").glob("*/stat")
    return {stat.read_text().rpartition(")")[2].split()[0] for stat in stats}


@pytest.mark.linux
def test_pause_begins_when_every_thread_has_stopped(start):
    process = start(BUSY_THREADS)
    eventually(process.log_tail)
    pid = int(process.log_tail())
    for _ in range(100):
        with process.pause():
            assert thread_states(pid) == {"T"}


def test_process_that_has_stopped_itself_is_resumed_after_a_pause(start):
    process = start(STOPS_ITSELF)
    eventually(process.log_tail)

    def has_finished():
        with process.pause(), process.pause():
            pass
        return process.exit_status is not None

    eventually(has_finished)
    assert process.exit_status == 0


def test_pause_of_a_killed_process_keeps_its_exit_status(start):
    process = start(BUSY_THREADS)
    process.kill()
    with process.pause():
        assert process.exit_status == -signal.SIGKILL
