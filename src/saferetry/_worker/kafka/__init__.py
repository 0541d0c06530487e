"""What the consumer and the outbox share of Kafka: settings, clients, metadata, errors, messages.

`config` and `messages` must stay importable without the optional confluent-kafka package.
"""
