"""Tests of what every layer builds on."""
