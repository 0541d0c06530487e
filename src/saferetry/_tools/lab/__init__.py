"""Temporary servers and fault injection, for the demo, the pytest fixtures and our tests."""
