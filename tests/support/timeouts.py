"""Limits for showing that an operation did not wait for a timeout, without measuring its speed.

Set the timeout that must not expire to `LONG_MS`, and require the operation to finish within `HANG_SECONDS`.
"""

HANG_SECONDS = 60
LONG_SECONDS = 600
LONG_MS = LONG_SECONDS * 1000
