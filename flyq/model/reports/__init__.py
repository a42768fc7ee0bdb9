"""The rules by which brokers, commands and the dashboard describe a cluster. No I/O.

Each module is one report. For consumer lag, start with `lag_rows.py`; `lag_rules.py` decides what needs attention.
"""
