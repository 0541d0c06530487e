"""Runs each file in `../programs` as a script, and observes its output and its exit status."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.compatibility.comparison.corpus.observations import cost
from tests.compatibility.comparison.corpus.servers import PATIENCE

PROGRAMS = Path(__file__).parents[1] / "programs"
_COST = "cost of "


def observe(servers):
    paths = sorted(PROGRAMS.glob("*.py"))
    with ThreadPoolExecutor(3) as pool:
        yield from pool.map(partial(_observe_program, servers), paths)


def _observe_program(servers, path):
    (topic,) = servers.new_topics(1)
    variables = {
        "MONGODB_URI": servers.uri(servers.new_database()),
        "KAFKA": servers.kafka["bootstrap.servers"],
        "TOPIC": topic,
    }
    process = subprocess.run(
        [sys.executable, path],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    lines = process.stdout.splitlines()
    costs = dict(line.rsplit(": ", 1) for line in lines if line.startswith(_COST))
    return (path.stem,), {
        "prints": [line for line in lines if not line.startswith(_COST)],
        "crash": _error_in(process.stderr) if process.returncode else None,
        **{name: cost(int(count), factor=2, slack=2) for name, count in costs.items()},
    }


def _error_in(traceback):
    """Return the last line that is not indented, up to the end of an exception's name."""
    lines = [line for line in traceback.splitlines() if not line.startswith(" ")]
    return lines[-1].partition(":")[0] if lines else "no traceback"
