"""Kafka message definitions, one module per API family. See `flyq.kafka.codec` for the notation."""
