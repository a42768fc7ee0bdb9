"""Runs application handlers, for groups, queues and exactly-once runs alike. Read in this order:

1. `call.py` has the state of one attempt. `attempts.py` makes it, on the event loop, in a thread (`callers.py`) or in a
   child process (`isolation/`).
2. `failure.py` turns an exception into text and a retry decision. `dead_letters.py` stores a record that has failed
   for good.
3. `output/` tracks what the handler sends, and `unconfirmed.py` waits for the sends that outlast it.
4. `run.py` has what all runners share. They schedule records and store the outcomes.

`frameworks/` has what Flask, Django and SQLAlchemy need.
"""
