"""The broker's end of a subprocess that runs `worker`, which limits the time and memory of work on schemas."""

from __future__ import annotations

import threading

from flyq.host.children.helper import Helper
from flyq.model.errors import BrokerBusy, BrokerShuttingDown
from flyq.registry import jobs

IDLE_SECONDS = 60.0
"""A subprocess ends once it has been unused for this long, or at most twice as long."""
_START_SECONDS = 60.0


class NoResult(Exception):
    """The subprocess did not finish a job. The message continues a sentence about that job."""


class WorkerProcess:
    """Runs one job at a time, for any thread. It starts nothing until it is used."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._helper: Helper | None = None
        self._idle_timer: threading.Timer | None = None
        self._was_used = False
        self._is_stopped = False

    def call(self, request: bytes) -> bytes:
        """Return the response to a job. Blocks. Raises `NoResult`, `BrokerBusy` or `BrokerShuttingDown`."""
        with self._lock:
            self._was_used = True
            while True:
                is_new = self._helper is None
                helper = self._running_helper()
                try:
                    return helper.call(request, jobs.SECONDS)
                except TimeoutError:
                    self._end_helper()
                    raise NoResult(f"took longer than its limit of {jobs.SECONDS:g} s") from None
                except (OSError, EOFError):
                    self._end_helper()
                    # An older process may have been killed, or earlier jobs may have used up its memory.
                    if is_new and not self._is_stopped:
                        raise NoResult("crashed or ran out of memory") from None

    def is_ready_within(self, seconds: float) -> bool:
        """Return whether the subprocess is running, and is or soon becomes free."""
        if self._helper is None or not self._lock.acquire(timeout=seconds):
            return False
        self._lock.release()
        return True

    def _running_helper(self) -> Helper:
        """Wait for the start of a new subprocess, so that no job is blamed for it."""
        if self._is_stopped:
            raise BrokerShuttingDown
        if (helper := self._helper) is not None:
            return helper
        try:
            helper = self._helper = Helper("flyq.registry.worker", ())
            helper.call(b"", _START_SECONDS)
            if self._idle_timer is None:
                self._start_idle_timer()
        except (OSError, EOFError, RuntimeError):
            self._end_helper()
            raise BrokerBusy("the process for schemas cannot be started; retry with backoff") from None
        return helper

    def _start_idle_timer(self) -> None:
        timer = threading.Timer(IDLE_SECONDS, self._end_if_idle)
        timer.name, timer.daemon = "flyq-schemas-idle", True
        timer.start()
        self._idle_timer = timer

    def _end_if_idle(self) -> None:
        with self._lock:
            was_used, self._was_used, self._idle_timer = self._was_used, False, None
            if was_used and not self._is_stopped:
                self._start_idle_timer()
            else:
                self._end_helper()

    def _end_helper(self) -> None:
        helper, self._helper = self._helper, None
        if helper is not None:
            helper.end()

    def stop(self) -> None:
        """End the subprocess, and refuse further jobs. Blocks."""
        self._is_stopped = True
        self._end_helper()  # interrupts a running job
        with self._lock:
            self._end_helper()
            timer = self._idle_timer
        if timer is not None:
            timer.cancel()
            timer.join()
