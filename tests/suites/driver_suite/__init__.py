"""PyMongo's own tests, run with saferetry's clients: `make release-check STEPS=driver-suite`."""
