"""Speed as ratios to plain PyMongo: `make bench`."""
