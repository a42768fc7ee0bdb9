"""Consumer groups: the coordinator, assignors and the committed offsets log.

`coordinator.py`, `classic/coordinator.py` and `commits.py` are state machines, which `flyq.broker.groups` drives.
`priority.py` ranks groups for reports of limited size.
"""
