"""Runs application handlers, for groups, queues and exactly-once runs alike. Start reading at `attempts.py`.

`attempts.py` makes one attempt, on the event loop, in a thread (`callers.py`) or in a child process (`child_pool.py`),
and returns its failure as text with a retry decision (`failure.py`). The runners schedule records and store those
outcomes. Each child runs below `flyq/host/children/process_guard.py`, which adopts its orphans and kills them with it.

The runners call `dead_letters.py` for a record that has failed for good.
"""
