"""Produce requests and producer ids."""
