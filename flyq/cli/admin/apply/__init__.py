"""`flyq admin apply` and `flyq admin export`: a cluster's topics, users, ACLs and quotas as a file.

`diff.py` compares the file with the metadata export that backups also use.
"""
