"""Repeats a transaction's statements after a server-side abort, and compares the replies."""
