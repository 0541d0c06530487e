"""Keeps the calls of one poll, with their retries, within Kafka's poll interval."""
