"""Background retention, compaction, indexing and scrubbing."""
