"""Backup and restore, as used by `flyq admin backup` and `Admin`.

A backup runs in the client. It copies whole batches, and restores them at their offsets through
`flyq/broker/services/admin/restore.py`. Start with `operations.py`, which calls the three jobs: `creating/`,
`restoring/` and `from_store/`. They reach the cluster through `flyq.client.bulk`, and share the other modules:

- `storage.py` is the interface to a local directory or object storage, and `manifest.py` describes one backup in it.
- `standby.py` decides whether a later backup can continue a closed topic.
- `takeover.py` and `copies.py` decide which backups are a cluster's own.
"""
