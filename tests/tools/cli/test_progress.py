"""Progress appears on a terminal's standard error, and never among the results."""

import os
import pty
import subprocess
import sys
from contextlib import suppress

PROGRAM = """
from saferetry._tools.cli import output, progress

def find(advance):
    for number in range(3):
        advance(1)
        yield number

for number in progress.while_finding("Looking", find, 3):
    output.say(f"result {number}")
"""
RESULTS = b"result 0\nresult 1\nresult 2\n"


def run(**streams):
    environment = {"TERM": "xterm", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    return subprocess.run([sys.executable, "-c", PROGRAM], env=environment, check=True, **streams)


def run_on_terminal(stdout):
    """Return the finished process, and what it has written to its standard error."""
    reader, terminal = pty.openpty()
    process = run(stdout=stdout, stderr=terminal)
    os.set_blocking(reader, False)
    shown = b""
    with suppress(BlockingIOError):
        while True:
            shown += os.read(reader, 4096)
    os.close(reader)
    os.close(terminal)
    return process, shown


def test_without_a_terminal_there_is_no_progress():
    process = run(capture_output=True)
    assert (process.stdout, process.stderr) == (RESULTS, b"")


def test_a_file_gets_the_results_while_the_terminal_shows_the_count(tmp_path):
    with (tmp_path / "results").open("wb") as file:
        _, shown = run_on_terminal(file)
    assert (tmp_path / "results").read_bytes() == RESULTS
    assert b"Looking" in shown
    assert b"3/3" in shown


def test_the_count_ends_before_a_pipe_gets_the_first_result():
    process, shown = run_on_terminal(subprocess.PIPE)
    assert process.stdout == RESULTS
    assert b"1/3" in shown
    assert b"3/3" not in shown
