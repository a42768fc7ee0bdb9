"""Raft consensus over opaque commands, independent of the metadata that they encode."""
