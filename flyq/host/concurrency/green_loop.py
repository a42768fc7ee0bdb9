"""An asyncio event loop that runs in a gevent greenlet, unnoticed by the other greenlets.

A native thread would share gevent's locks, including those of `logging` and of the application's callbacks, between
threads, which gevent supports only in part. A greenlet differs from a thread in three ways that this module handles:

- asyncio records the running loop per native thread, so Django and `flyq.sync` would see it in every greenlet.
- A greenlet continues in a forked child, where it would use the parent's connections and repeat its records.
- Signal handlers run in whichever greenlet is current.
"""

from __future__ import annotations

import asyncio
import os
import sys
from typing import Any, NamedTuple

import greenlet
from gevent import get_hub
from gevent.selectors import GeventSelector


class _ThreadState(NamedTuple):
    """The state that asyncio keeps per native thread. The current task is part of it from Python 3.14."""

    loop: asyncio.AbstractEventLoop | None
    task: asyncio.Task[Any] | None
    generator_hooks: tuple[Any, Any]

    @classmethod
    def current(cls) -> _ThreadState:
        loop = asyncio._get_running_loop()
        return cls(loop, None if loop is None else asyncio.current_task(loop), sys.get_asyncgen_hooks())

    def install(self) -> None:
        if (loop := asyncio._get_running_loop()) is not None and (task := asyncio.current_task(loop)) is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(self.loop)
        if self.loop is not None and self.task is not None:
            asyncio._enter_task(self.loop, self.task)
        sys.set_asyncgen_hooks(*self.generator_hooks)


_NO_LOOP = _ThreadState(None, None, (None, None))
_inherited: list[greenlet.greenlet] = []
"""The parent's loops. Collecting a greenlet unwinds its stack, which would close the parent's connections."""


class _SwitchTracer:
    """Reports switches in the middle of a loop's callback, which any lock or name lookup can cause.

    It is installed only while callbacks run, so that it does not slow the application's switches.
    """

    def __init__(self) -> None:
        self.selectors: dict[greenlet.greenlet, _Selector] = {}
        self.previous: Any = None

    def __call__(self, event: str, greenlets: tuple[greenlet.greenlet, greenlet.greenlet]) -> None:
        origin, target = greenlets
        if origin in self.selectors:
            self.selectors[origin].switched_out()
        if target in self.selectors:
            self.selectors[target].switched_in()
        if self.previous is not None:
            self.previous(event, greenlets)


class _Selector(GeventSelector):  # type: ignore[misc]
    """Installs the loop's thread state only while the loop's greenlet runs."""

    def __init__(self) -> None:
        super().__init__()
        self.own_state = self._outer_state = _NO_LOOP
        self._pid = os.getpid()
        self._tracer = _SwitchTracer()

    def select(self, timeout: float | None = None) -> Any:
        self.leave()
        events = super().select(timeout)
        self.enter()
        return events

    def enter(self) -> None:
        self.switched_in()
        if isinstance(installed := greenlet.gettrace(), _SwitchTracer):
            self._tracer = installed
        else:
            self._tracer = _SwitchTracer()
            self._tracer.previous = greenlet.settrace(self._tracer)
        self._tracer.selectors[greenlet.getcurrent()] = self

    def leave(self) -> None:
        self._stop_tracing()
        self.switched_out()

    def _stop_tracing(self) -> None:
        self._tracer.selectors.pop(greenlet.getcurrent(), None)
        if not self._tracer.selectors and greenlet.gettrace() is self._tracer:
            greenlet.settrace(self._tracer.previous)

    def switched_out(self) -> None:
        self.own_state = _ThreadState.current()
        self._outer_state.install()

    def switched_in(self) -> None:
        if os.getpid() != self._pid:
            self._suspend_forever()
        self._outer_state = _ThreadState.current()
        self.own_state.install()

    def _suspend_forever(self) -> None:
        _inherited.append(greenlet.getcurrent())
        self._stop_tracing()
        self.close()
        while True:
            get_hub().switch()


class GreenLoop(asyncio.SelectorEventLoop):
    """Counts as the running loop only in the greenlet that runs it, and stops in a forked child."""

    def __init__(self) -> None:
        self._green_selector = _Selector()
        super().__init__(self._green_selector)

    def run_forever(self) -> None:
        while True:
            self._green_selector.own_state = _NO_LOOP
            self._green_selector.enter()
            try:
                return super().run_forever()
            except (KeyboardInterrupt, SystemExit):
                interruption = sys.exc_info()
            finally:
                self._green_selector.leave()
            # Raise it in the main greenlet, and continue, because producers are still flushed at exit.
            get_hub().handle_system_error(*interruption)
