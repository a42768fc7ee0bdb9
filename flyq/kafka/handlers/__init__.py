"""Kafka request handlers, one module per API family."""
