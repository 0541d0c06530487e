"""Moves published messages from the outbox to Kafka exactly once, under a lease."""
