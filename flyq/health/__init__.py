"""Decides whether a cluster is healthy, for `flyq doctor`, `flyq admin cluster health`, HTTP and the dashboard. No I/O.

Read `codes.py`, `finding.py`, `facts.py` and `report.py` in this order, and then `checks/`. The commands and the
gateway each collect the facts that their view needs.

A new check takes a function in `checks/` that a view in `report.py` lists, a row in `codes.py` and a runbook entry.
"""
