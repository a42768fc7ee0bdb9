"""The thread that runs delivery callbacks, `on_state` and logging, in order, so that they may block."""

from __future__ import annotations

import asyncio
import math
import os
import queue
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from traceback import print_exception

from flyq.client.coroutines import needs_running, run_returned
from flyq.client.events import log
from flyq.host.clock import boot_time
from flyq.host.concurrency import threads
from flyq.sync.deadline import Waiter, seconds_left
from flyq.sync.log_locks import is_in_logging

_MAX_REPORTS = 10_000
"""Further log records and events are counted and dropped. The outcomes of sends never are; they slow the producer."""
_CATCH_UP_SECONDS = 0.1


class Callbacks:
    """Runs application code in one thread. Any thread may call the methods."""

    def __init__(self) -> None:
        # One item for each callback, or report, that has not returned. Unlike a number, a deque needs no lock.
        self.pending: deque[None] = deque()
        self._reports: deque[None] = deque()
        self._queue: queue.SimpleQueue[tuple[Callable[[], object], list[deque[None]]] | None] = queue.SimpleQueue()
        self._dropped = 0
        self.completed = 0
        self.waits_for_client = False
        """Whether the thread is in a blocking call that the loop has begun. Only the loop sets this."""
        self._is_slow = False
        self._runner = asyncio.Runner(loop_factory=threads.new_event_loop)  # its loop is created on first use
        self.thread = threading.Thread(target=self._serve, args=(os.getpid(),), name="flyq-callbacks", daemon=True)

    def submit(self, function: Callable[[], object], *, is_callback: bool = True, is_report: bool = False) -> None:
        """Queue a function. `flush` waits for callbacks, and reports may be dropped. An `on_state` call is both."""
        if is_report and len(self._reports) >= _MAX_REPORTS:
            self._dropped += 1
            return
        counters: list[deque[None]] = []
        if is_callback:
            counters.append(self.pending)
        if is_report:
            counters.append(self._reports)
        for counter in counters:
            counter.append(None)
        self._queue.put((function, counters))

    def stop(self) -> None:
        self._queue.put(None)

    def _serve(self, pid: int) -> None:
        while (item := self._queue.get()) is not None and os.getpid() == pid:  # a greenlet continues after a fork
            try:
                self._call(item[0])
                if self._dropped and len(self._reports) <= 1:
                    dropped, self._dropped = self._dropped, 0
                    log.warning("%d log records and events were dropped behind a slow handler or callback", dropped)
            except BaseException as error:
                _report(error)
            for counter in item[1]:
                counter.pop()
            self.completed += 1
            item = None  # so that it keeps no producer alive
        if os.getpid() == pid:
            self._runner.close()

    def _call(self, function: Callable[[], object]) -> None:
        if (result := function()) is not None and needs_running(result):
            self._runner.run(run_returned(result))

    def wait(self, seconds: float, patience: float = math.inf) -> bool:
        """Wait for the queued functions, unless they may be waiting for the caller.

        Returns False after `seconds` (-1 means never), or if none has returned for `patience` seconds (at least 1).
        """
        if threads.in_loop_thread() or threading.get_ident() == self.thread.ident or is_in_logging():
            return True
        waiter = Waiter()
        deadline = math.inf if seconds < 0 else boot_time() + seconds
        patience = max(patience, 1.0)
        completed = self.completed
        self._queue.put((partial(self._reached, waiter), []))
        while True:
            remaining = max(0.0, deadline - boot_time())
            if waiter.wait(min(remaining, patience)):
                return True
            completed_before = completed
            completed = self.completed
            if completed == completed_before or boot_time() >= deadline:
                return False

    def _reached(self, waiter: Waiter) -> None:
        self._is_slow = False
        waiter.wake()

    def catch_up(self) -> None:
        """Let quick callbacks run before the call that caused them returns. Slow ones delay only one call."""
        if self._is_slow or not (self.pending or self._reports):
            return
        if not self.wait(seconds_left(_CATCH_UP_SECONDS)):
            self._is_slow = True


def _report(error: BaseException) -> None:
    if not threads.forward_to_main_greenlet(error):
        try:
            log.error("a callback failed", exc_info=error)
        except Exception:  # a logging handler failed, and perhaps not for the first time
            with suppress(Exception):
                print_exception(error)
