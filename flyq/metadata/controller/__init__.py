"""Validation of metadata commands, which turns them into records."""
