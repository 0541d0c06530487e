"""An order service: orders arrive over HTTP, and their payments through Kafka."""
