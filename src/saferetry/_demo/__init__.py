"""A real mongod, a Kafka broker, and a network that loses replies: for the demo and the tests."""
