"""PyMongo's own test suite, run with saferetry's clients: `make long-suites STEPS=driver-suite`."""
