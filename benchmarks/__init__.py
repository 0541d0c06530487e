"""Benchmarks of saferetry relative to plain PyMongo: `make run PROGRAM=benchmarks.NAME`."""

import tests  # noqa: F401 - it lets an earlier release be measured too
