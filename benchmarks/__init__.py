"""Benchmarks of saferetry relative to plain PyMongo: `make run PROGRAM=benchmarks.NAME`."""
