"""Requests about a whole cluster's metadata and records, which backups, imports, `apply` and `doctor` share.

Start with `remote.py`. It sends records through `transfers.py`, and `disk_space.py` decides whether they fit.
`concurrency.py` limits how many partitions are copied at once.
"""
