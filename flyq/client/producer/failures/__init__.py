"""Makes sure that each failed record reaches the application.

Read `unread.py`, then `failed_records.py` for one producer, and `registry.py` and `exit_status.py` for the process.
Add no further case here: `send_and_wait` gives a caller the outcome of its own record.
"""
