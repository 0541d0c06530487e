"""`saferetry demo`: the same faults with PyMongo and with saferetry."""
