"""Broker operations."""
