"""Per-partition producer state for idempotent appends."""
