"""The deprecated API of release 0.1, as adapters over the current core."""
