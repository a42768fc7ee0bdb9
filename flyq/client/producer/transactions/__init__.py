"""Transactions. Read the state machine `state.py` and its `driver.py`, then `transaction.py` and `writer.py`."""
