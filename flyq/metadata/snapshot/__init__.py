"""Encoding of metadata snapshots."""
