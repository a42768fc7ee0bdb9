"""Backup and restore, as used by `flyq admin backup` and `Admin`.

A backup runs in the client. It copies whole batches, and restores them at their offsets through
`flyq/broker/services/admin/restore.py`.

- `storage.py` is the interface to a local directory or object storage.
- `history.py` commits a backup and removes expired ones.
- `merge_plan.py` and `merge.py` keep frequent backups from accumulating small files.
- `checkpoint.py` lets the next run continue an interrupted upload.
- `restore_steps.py` orders a restore: `planning.py` reads the cluster, `plan.py` decides, and `restore.py` acts.
- `store_manifest.py` presents a remote store as a backup: `store_topics.py` finds its topics, `store_chain.py` chooses
  among their objects, and `store_source.py` reads them.
- `fallback.py` finds a complete backup if the chosen one lacks a file.
- `standby.py` decides whether a later backup can continue a closed topic.
- `takeover.py` and `copies.py` decide which backups are a cluster's own.
"""
