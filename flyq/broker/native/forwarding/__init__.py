"""Forwarding of requests to partition leaders."""
