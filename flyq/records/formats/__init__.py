"""The bodies of both batch formats, and their compression."""
