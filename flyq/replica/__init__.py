"""Partition replicas: leadership, replication, high watermarks and acknowledgements."""
