"""Tests on a real sharded cluster."""
