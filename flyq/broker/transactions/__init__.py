"""Proposes transaction operations and enforces timeouts. The state of transactions is in the metadata.

`flyq/broker/services/coordination/transactions.py` turns a request into an operation, and `proposer.py` batches
operations into commands. `timeouts.py` is a state machine, which `timeout_driver.py` drives.
"""
