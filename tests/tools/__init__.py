"""Tests of the command line, the demo, `saferetry.testing` and the pytest plugin."""
