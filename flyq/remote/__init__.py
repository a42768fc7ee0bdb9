"""Tiered storage: the objects that hold the older records of a partition, and how they are planned, cached and read."""
