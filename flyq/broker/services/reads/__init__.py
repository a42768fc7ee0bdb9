"""Reads one partition for a client: records, offsets and index lookups."""
