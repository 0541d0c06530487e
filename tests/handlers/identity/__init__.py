"""Idempotency keys, fingerprints and handler names."""
