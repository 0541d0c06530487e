"""Prints the observations of one section as JSON, for the saferetry on PYTHONPATH."""

import faulthandler
import importlib
import json
import logging
import os
import sys
from pathlib import Path

import saferetry
from tests.compatibility.comparison.corpus.servers import Servers

_HANG_TIMEOUT = 1500  # seconds


def main(section):
    assert Path(saferetry.__file__).is_relative_to(os.environ["PYTHONPATH"]), saferetry.__file__
    faulthandler.dump_traceback_later(_HANG_TIMEOUT, exit=True)
    logging.getLogger().addHandler(logging.NullHandler())
    module = importlib.import_module(f"{__package__}.{section}")
    observations = {}
    for rows, seen in module.observe(Servers()):
        name = " / ".join([section, *rows])
        assert name not in observations, name
        observations[name] = seen
    print(json.dumps(observations), flush=True)
    os._exit(0)  # a worker of the release may still wait for a slow server


main(sys.argv[1])
