"""Presents the remote store of tiered topics as a backup, so that it can be restored without its cluster.

Start with `manifest.py`: `topics.py` finds the store's topics, `chain.py` chooses among their objects, and `source.py`
reads them.
"""
