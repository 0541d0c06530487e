"""Deadlines, the poll budget, and what a retrying call reports."""
