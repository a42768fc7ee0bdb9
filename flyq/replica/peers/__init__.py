"""Replication frames and calls between brokers."""
