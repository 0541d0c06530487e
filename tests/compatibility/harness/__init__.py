"""Restores the data of any release from 0.3 on, and records and runs the last one.

A release consists of its commit in `upgrade/releases.py`, the file `data/stored_0_N.json`, and
programs for what was new in it. Only the last one also has `data/api_0_N.json`. Of releases that
store the same fields, only the newest keeps its data, so that of 0.15 stands for 0.7 to 0.14 too.
A release inherits all that it does not add:

- `stages_0_N` adds to what the earlier releases do when they are recorded; see `stages`.
- `program_0_N` replaces the service of the rolling deploy.
- `metrics_0_N` replaces the program that prints the metrics.
- A test module with `each_release_since` also runs on the data of every later release. It
  imports its fixtures from `record_fixtures` or `kafka_fixtures`.
"""
