"""Runs a handler in a transaction that also stores its idempotency record."""
