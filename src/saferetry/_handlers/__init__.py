"""Handlers: `@app.once`, which commits a function's writes once for each key.

This part uses the engine and the client. Begin with `idempotency/handler.py`, which wraps the
function. `identity/` decides whether two calls are the same work, and `reset/` restores a call's
arguments and input for a rerun.
"""
