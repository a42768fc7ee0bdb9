"""Keeps idle cores from halting, like the kernel's `idle=poll`.

A halted virtual core waits for its host at every wakeup. On a shared host, that can take longer than a request.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

# The loop also ends if the benchmark is killed. Yielding returns the core at once if another task can run.
_POLL = "import os, sys\nparent = int(sys.argv[1])\nwhile os.getppid() == parent: os.sched_yield()"


@contextmanager
def idle_polling() -> Iterator[list[int]]:
    """Run a loop with the lowest priority (SCHED_IDLE) on each core. Yields the process IDs."""
    with ExitStack() as stack:
        pids = []
        for core in sorted(os.sched_getaffinity(0)):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-S", "-c", _POLL, str(os.getpid())]))
            stack.callback(process.kill)
            os.sched_setaffinity(process.pid, {core})
            os.sched_setscheduler(process.pid, os.SCHED_IDLE, os.sched_param(0))
            pids.append(process.pid)
        yield pids
