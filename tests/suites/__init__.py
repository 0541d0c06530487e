"""The campaigns, and the other suites that test several packages together."""
