"""The client: resends a failed operation safely, and is all that `import saferetry` loads.

This is the lowest of the five parts, so it uses none of the others. Begin with the public module
`saferetry/client.py`, which hands each operation to `retry/loop.py`. `poll_budget/` limits a call's
time, and `driver/` is the only package that touches PyMongo's internals.
"""
