"""Starve a process of CPU time, without privileges and without taking any from other processes."""

import contextlib
import os
import signal
import threading


@contextlib.contextmanager
def starved(pid, share=0.05, period=0.3):
    """Let the process run for only `share` of every `period` seconds, as a container's exhausted CPU quota does."""
    ended = threading.Event()

    def throttle():
        with contextlib.suppress(ProcessLookupError):
            while not ended.wait(share * period):
                os.kill(pid, signal.SIGSTOP)
                ended.wait((1 - share) * period)
                os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle, name=f"starve-{pid}")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
