"""Tiered storage on a partition's leader: uploads, evictions, repairs, verification and removal.

Start with `driver.py`, which does the I/O for the decisions of `leader.py`. `flyq/remote/` plans and reads the objects,
`flyq/host/remote_store/` reaches the store, and `flyq/backup/from_store/` restores from it.
"""
