"""Compares generated writes through saferetry with the same writes through plain PyMongo."""
