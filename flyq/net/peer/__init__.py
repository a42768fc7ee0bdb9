"""The mutual TLS transport between brokers."""
