"""Background housekeeping, compaction, indexing and scrubbing."""
