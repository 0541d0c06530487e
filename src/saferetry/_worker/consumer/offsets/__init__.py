"""A consumer's progress as MongoDB stores it, and where an assigned partition starts."""
