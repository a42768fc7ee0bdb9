"""Partition replicas: leadership, replication, high watermarks and acknowledgements.

`core/engine.py` is the state machine, which `driver.py` and `step_runner.py` drive. `local_logs.py` recovers and
closes the logs. In between, `manager.py` creates, removes and changes replicas as the metadata changes. Requests use
`partition.py`, and `readable.py` is their interface for reads. `waiters.py` notifies waiting fetches.

`liveness/` registers and fences brokers, `demotion/` handles slow ones, `tiering/` moves records to the remote store,
and `maintenance/` compacts, indexes and scrubs the local logs.
"""
