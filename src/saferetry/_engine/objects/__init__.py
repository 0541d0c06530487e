"""Rolls objects in memory back with a transaction, above all the documents of ODMs."""
