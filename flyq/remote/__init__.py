"""Tiered storage: the objects that hold the older records of a partition, and how they are planned, cached and read.

Start with `planner.py` and `eviction.py`. `flyq/replica/tiering/` drives them on each partition's leader.
"""
