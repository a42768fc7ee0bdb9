"""Backup and restore, as used by `flyq admin backup` and `Admin`."""
