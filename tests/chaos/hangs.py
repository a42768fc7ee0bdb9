"""Deadlines for the harness's own steps, and the stacks of this process when one is missed."""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

STACKS_PREFIX = "stacks-"
_DEBUGGER_SECONDS = 120
_CANCEL_SECONDS = 10.0
_one_debugger = threading.Lock()


def save_stacks(directory: Path) -> Path:
    """Write the Python and native stacks of all threads to a new file. Only the latter show librdkafka's threads."""
    descriptor, name = tempfile.mkstemp(".txt", STACKS_PREFIX, directory)
    with _one_debugger, open(descriptor, "w") as file:
        faulthandler.dump_traceback(file)
        if shutil.which("gdb") is None:
            file.write("\nno native stacks: install gdb\n")
        else:
            # gdb stops this process, which can then neither read a pipe nor enforce a timeout.
            command = ["timeout", "-s", "KILL", str(_DEBUGGER_SECONDS), "gdb", "-batch", "-nx", "-readnever"]
            command += ["-iex", "set debuginfod enabled off", "-p", str(os.getpid()), "-ex", "thread apply all bt"]
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, check=False)
    return Path(name)


@contextlib.contextmanager
def deadline(seconds: float, what: str, directory: Path, violation: Callable[[str], None]) -> Iterator[None]:
    """If the block takes too long, report a violation, save the stacks, cancel the block, and continue after it.

    A thread keeps the time, because a client may block the event loop.
    """
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    ended, cancellations = threading.Event(), 0

    def cancel() -> None:
        nonlocal cancellations
        if not ended.is_set():
            cancellations += 1
            task.cancel()
            loop.call_later(min(seconds, _CANCEL_SECONDS), cancel)  # The block's clean-up may hang too.

    def watch() -> None:
        if not ended.wait(seconds):
            violation(f"{what} did not end within {seconds:g} s; see {directory / STACKS_PREFIX}*")
            save_stacks(directory)
            loop.call_soon_threadsafe(cancel)

    watcher = threading.Thread(target=watch, name="deadline", daemon=True)
    watcher.start()
    try:
        yield
    except asyncio.CancelledError:
        if not cancellations or task.cancelling() > cancellations:
            raise
    finally:
        ended.set()
        watcher.join()
        for _ in range(cancellations):
            task.uncancel()
