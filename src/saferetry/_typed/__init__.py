"""Stores values of any declared type, and rebuilds them from a function's annotations."""
