"""Decides whether two calls are the same work: handler names, idempotency keys and fingerprints.

What this package computes is stored in idempotency records, so it is part of the stored format.
"""
