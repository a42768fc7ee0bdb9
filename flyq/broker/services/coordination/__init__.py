"""Requests for groups, committed offsets and transactions."""
