"""Calls handlers in child processes. Read `child_messages.py`, then `child_pool.py` and `child.py`.

Each child runs below `flyq/host/children/process_guard.py`, which adopts its orphans and kills them with it.
"""
