"""The process of one contender, which keeps one program open between its rounds."""

from __future__ import annotations

import gc
import logging
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from unittest.mock import patch

import saferetry
from benchmarks.client import Timing
from benchmarks.releases.cases import CASES
from benchmarks.releases.programs import Round, Setting
from benchmarks.releases.runtimes import Runtime


class ProcessState:
    """What the process keeps between rounds."""

    runtime: Runtime
    one_round: Round
    program = ExitStack()


_state = ProcessState()


def start(source: Path, runtime: type[Runtime], uri: str, *, is_plain: bool) -> ProcessPoolExecutor:
    """Start a process that imports the saferetry in `source`."""
    process = ProcessPoolExecutor(1, get_context("spawn"))
    with patch.object(sys, "path", [str(source), *sys.path]):  # a spawned process inherits this
        process.submit(_connect, source, runtime, uri, is_plain=is_plain).result()
    return process


def _connect(source: Path, runtime: type[Runtime], uri: str, *, is_plain: bool) -> None:
    if not Path(saferetry.__file__).is_relative_to(source):
        raise RuntimeError(f"saferetry was imported from {saferetry.__file__}, not from {source}")
    logging.getLogger("saferetry").setLevel(logging.ERROR)  # each new topic has a first start
    _state.runtime = runtime(uri, is_plain=is_plain)
    gc.freeze()  # one full collection of the imports would outweigh a short round


def open_case(case: str, name: str, broker: str | None) -> None:
    setting = Setting(_state.runtime, name, broker)
    _state.one_round = _state.program.enter_context(CASES[case].open(setting))


def run_round(operations: int) -> Timing:
    return _state.one_round(operations)


def close_case() -> None:
    _state.program.close()
