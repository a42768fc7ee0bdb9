"""Consumer groups: the coordinator, assignors and the committed offsets log.

`coordinator.py`, `classic/coordinator.py` and `commits.py` are state machines, which `flyq.broker.groups` drives.
`handover.py` takes over from both coordinators when a client must wait for the members that use the other protocol.
`priority.py` ranks groups for reports of limited size.
"""
