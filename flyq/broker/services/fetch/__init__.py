"""Fetch requests and fetch sessions."""
