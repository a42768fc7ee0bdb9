"""Keeps the calls of a handler apart in a web framework. Read `contexts.py`, then `discarded_changes.py`."""
