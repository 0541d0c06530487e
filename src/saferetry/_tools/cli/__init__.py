"""The `saferetry` command line. Applications never import this package."""
