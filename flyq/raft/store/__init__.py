"""Durable Raft state: journal, term and snapshots."""
