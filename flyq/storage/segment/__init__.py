"""Log segments and their offset and time indexes."""
