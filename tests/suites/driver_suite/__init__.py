"""PyMongo's own test suite, run with saferetry's clients: `make release-check STEPS=driver-suite`."""
