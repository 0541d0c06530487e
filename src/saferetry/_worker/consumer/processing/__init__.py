"""The worker threads: a partition's batches, their attempts, and what becomes of failures."""
