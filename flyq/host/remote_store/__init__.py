"""Access to the remote store of tiered topics, which is a shared directory or a bucket.

Start with `object_store.py`, the interface to both.
"""
