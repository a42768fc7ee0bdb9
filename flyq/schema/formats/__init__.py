"""Parses schemas and compares their versions. Only `parsing`, `compatibility` and `base` load without the extra."""
