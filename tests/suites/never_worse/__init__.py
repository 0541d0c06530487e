"""The table that shows that saferetry is never worse than PyMongo, however a program connects.

It is the product of the lists in `connections.py`, `operations.py` and `faults.py`, each plain and
in a handler. `cells.py` runs a cell, and `test_table.py` states what must hold.

`make test-slow` runs a sample, and `make long-suites STEPS=tables` runs every cell.
"""
