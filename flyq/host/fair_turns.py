"""Makes a thread that reads heavily yield the GIL to other threads.

A read from the page cache releases the GIL too briefly for a waiting thread to take it, yet it restarts the timer after
which that thread would demand the GIL. A busy reader can thus starve the event loop. Sleeping briefly every few
milliseconds prevents that, and slows the reader by about 2%.
"""

from __future__ import annotations

import threading
import time

SLICE_SECONDS = 0.004
_SLEEP_SECONDS = 0.00005  # long enough for another thread to wake


class _TimeSlice(threading.local):
    ends_at = rests_at = 0.0


_slice = _TimeSlice()


def yield_gil() -> None:
    """Sleep briefly if this thread has not done so for `SLICE_SECONDS`."""
    now = time.perf_counter()
    if now >= _slice.ends_at:
        time.sleep(_SLEEP_SECONDS)
        _slice.ends_at = now + SLICE_SECONDS


def rest() -> None:
    """Sleep for 2 ms after each millisecond of work, so that this thread hardly delays the event loop."""
    if time.perf_counter() >= _slice.rests_at:
        time.sleep(0.002)
        _slice.rests_at = time.perf_counter() + 0.001
