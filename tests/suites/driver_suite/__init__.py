"""PyMongo's own test suite, run with saferetry's clients: `make driver-suite`."""
