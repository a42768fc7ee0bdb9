"""A Kafka client that can only read."""
