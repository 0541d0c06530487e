"""Benchmarks of saferetry relative to plain PyMongo: `make bench`."""
