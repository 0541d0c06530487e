"""Tests of `App.run`, its services and its metrics."""
