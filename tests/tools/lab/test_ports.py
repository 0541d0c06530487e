"""A port belongs to one server, also before it has started and while it is down."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from saferetry._tools.lab import ports
from saferetry._tools.lab.ports import reserve_port
from tests.support import LabError

RESERVE_AND_WAIT = """
import sys
from saferetry._tools.lab.ports import reserve_port
print(*(reserve_port() for _ in range(500)), flush=True)
sys.stdin.read()
"""


def test_no_port_is_given_to_two_threads_or_processes():
    command = [sys.executable, "-c", RESERVE_AND_WAIT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        theirs = [int(port) for port in other.stdout.readline().split()]
        with ThreadPoolExecutor(4) as pool:
            ours = list(pool.map(lambda _: reserve_port(), range(200)))

    assert len({*ours, *theirs}) == 700


def test_a_port_that_another_program_listens_on_is_passed_over(monkeypatch):
    taken, unused = reserve_port(), reserve_port()
    monkeypatch.setattr(ports, "_own_ports", iter([taken, unused]))

    with socket.create_server(("127.0.0.1", taken)):
        assert reserve_port() == unused


def test_running_out_of_ports_is_an_error(monkeypatch):
    monkeypatch.setattr(ports, "_own_ports", iter([]))

    with pytest.raises(LabError, match="no port is left"):
        reserve_port()
