"""The time of each path that a user waits for: `python -m benchmarks.latency`."""
