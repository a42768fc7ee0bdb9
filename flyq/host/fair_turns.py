"""Makes a thread that reads heavily yield the GIL to other threads.

A read from the page cache releases the GIL too briefly for a waiting thread to take it, yet it restarts the timer after
which that thread would demand the GIL. A busy reader can thus starve the event loop. Sleeping briefly every few
milliseconds prevents that, and costs the reader about 2%.
"""

from __future__ import annotations

import threading
import time

TURN_SECONDS = 0.004
_REST_SECONDS = 0.00005  # long enough for another thread to wake


class _Turn(threading.local):
    ends = 0.0


_turn = _Turn()


def give_way() -> None:
    """Sleep briefly if this thread has not done so for `TURN_SECONDS`."""
    now = time.perf_counter()
    if now >= _turn.ends:
        time.sleep(_REST_SECONDS)
        _turn.ends = now + TURN_SECONDS
