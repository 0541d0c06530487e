"""Tests of typed arguments and results."""
