"""A process's standard streams, terminal and signals.

Start with `standard_streams.py`, which every command uses.
"""
