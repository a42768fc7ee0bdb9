"""The control plane: consensus, registration and heartbeats.

- `control_plane.py` drives the metadata state machine. A standalone broker's control plane has no peer network or
  heartbeats, and its lease never expires.
- `metadata_watch.py` delivers metadata changes in order.
- `membership.py` sends heartbeats to the controller, and `registrar.py` registers a returning broker with a new
  incarnation.
- `disk_monitor.py` reports a full or stalled disk. The broker is not fenced: its partition leaderships, groups and
  controller role move to other brokers where possible, and it keeps serving the rest.
- `link_monitor.py` pings the other brokers on both ports.
- `pending_growth.py` adds the voters of a cluster that was a standalone broker.
"""
