"""Copies topics, records and group offsets from a Kafka cluster at the same offsets, through restore requests (M11)."""
