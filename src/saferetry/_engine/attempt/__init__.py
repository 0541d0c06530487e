"""One attempt at a unit of work in a transaction, which handlers, topics and the outbox share."""
