"""Fixtures for the tests of the engine."""

from tests.support.driving import api, short_heartbeats
from tests.support.handler_process import processes
from tests.support.service import as_separate_processes, replay_disabled, service, whole_batches

__all__ = [
    "api",
    "as_separate_processes",
    "processes",
    "replay_disabled",
    "service",
    "short_heartbeats",
    "whole_batches",
]
