"""Produce requests and producer ids.

`produce.py` validates batches. `early_writes.py` delays a transactional batch that arrives before the leader's image
shows its transaction open.
"""
