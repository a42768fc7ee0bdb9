"""Handlers of administrative operations, by resource."""
