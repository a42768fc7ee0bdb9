"""Periodic jobs, which one elected worker sends for each topic.

`state.py` is the state machine, which `scheduler.py` drives.
"""
