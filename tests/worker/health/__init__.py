"""Tests of `saferetry._worker.health`."""
