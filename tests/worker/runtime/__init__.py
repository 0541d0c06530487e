"""Tests of what a run reports: status, lag and spans."""
