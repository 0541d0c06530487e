"""Kafka: each message's effects in MongoDB once, with the consumer's progress kept beside them."""
