"""Builds new batches from existing ones, for conversion, compaction and topic settings."""
