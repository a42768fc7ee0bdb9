"""Metadata commands and replies, and their encoding."""
