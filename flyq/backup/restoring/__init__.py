"""Restores a backup to a cluster.

Start with `steps.py`, which orders a restore: `survey.py` reads the cluster, `plan.py` decides, and `execution.py`
acts. `fallback.py` finds a complete backup if the chosen one lacks a file.
"""
