"""Makes a cluster's topics, schemas, users, ACLs and quotas match a file, for `flyq admin apply` and `export`.

Read in the order of a run:

1. `file.py` parses the file, with `yaml_documents.py` and `schema_entries.py`.
2. `cluster_state.py` reads the metadata export that backups also use, and `managed.py` says what may be pruned.
3. `diff.py` plans the changes, and `totals.py` checks them against the cluster's limits.
4. `execute.py` validates and then makes them. `schema_changes.py` plans and makes those of schemas.
"""
