"""What saferetry needs from a Kafka cluster: security settings and transactions."""
