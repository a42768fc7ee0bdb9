"""The group coordinator's driver and the offsets topic.

`driver.py` drives the coordinators of `flyq.groups`, and `commit_driver.py` their offset commits. Committed offsets are
metadata, from which every broker derives the `__consumer_offsets` logs.
"""
