"""Services under process, broker and database faults, on three Apache Kafka brokers."""
