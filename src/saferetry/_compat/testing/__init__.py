"""The in-memory client of release 0.1."""
