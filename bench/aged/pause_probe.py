"""Runs `flyq serve` and records the pauses of its event loop: `python -m bench.aged.pause_probe FILE serve ...`.

A pause is the CPU time of the whole process between two ticks of a timer, because a worker thread that keeps the GIL
also stops the loop. Other workers do not, so it is capped at the time in which the loop's thread ran or was blocked.
"""

from __future__ import annotations

import asyncio
import gc
import operator
import os
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Coroutine
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import msgspec

SHORTEST_SECONDS = 0.02
"""Shorter pauses are not recorded."""
_TICK_SECONDS = 0.01
_SAMPLE_SECONDS = 0.01
_FRAMES = 8
_STACKS = 5


class Pause(msgspec.Struct):
    """Durations are CPU seconds."""

    ended: float
    """In `time.monotonic`, which all processes share."""
    seconds: float
    in_loop_thread: float
    in_collections: float
    stacks: list[tuple[str, int]]
    """The loop's most frequent stacks, with their numbers of samples. Compiled functions have no frames."""


class _Clocks(NamedTuple):
    elapsed: float
    waited_for_cpu: float
    in_process: float
    in_thread: float


class PauseProbe:
    """Records while it is entered, in the event loop of the main thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        self._ticked = self._read_clocks()
        self._stacks: list[str] = []
        self._collection_began = self._in_collections = 0.0

    def __enter__(self) -> None:
        gc.callbacks.append(self._on_collection)
        # Each stack is read by its own thread. Following `f_back` from another can crash CPython 3.11.
        signal.signal(signal.SIGPROF, self._sample)
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_SECONDS, _SAMPLE_SECONDS)
        self._timer = self._loop.call_soon(self._tick)

    def __exit__(self, *_: object) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)
        gc.callbacks.remove(self._on_collection)
        self._timer.cancel()
        os.close(self._schedstat)

    def _read_clocks(self) -> _Clocks:
        waited_for_cpu = int(os.pread(self._schedstat, 100, 0).split()[1]) / 1e9
        return _Clocks(time.monotonic(), waited_for_cpu, time.process_time(), time.thread_time())

    def _tick(self) -> None:
        now = self._read_clocks()
        passed = _Clocks(*map(operator.sub, now, self._ticked))
        seconds = max(passed.in_thread, min(passed.in_process, passed.elapsed - passed.waited_for_cpu))
        if seconds >= SHORTEST_SECONDS:
            stacks = Counter(self._stacks).most_common(_STACKS)
            pause = Pause(now.elapsed, seconds, passed.in_thread, self._in_collections, stacks)
            with self._path.open("ab") as file:
                file.write(msgspec.json.encode(pause) + b"\n")
        self._ticked, self._stacks, self._in_collections = now, [], 0.0
        self._timer = self._loop.call_later(_TICK_SECONDS, self._tick)

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._collection_began = time.thread_time()
        else:
            self._in_collections += time.thread_time() - self._collection_began

    def _sample(self, _: int, frame: FrameType | None) -> None:
        """Note the loop's innermost functions, if the timer is late."""
        if time.monotonic() - self._ticked.elapsed > _TICK_SECONDS:
            codes = [caller.f_code for caller, _ in islice(traceback.walk_stack(frame), _FRAMES)]
            self._stacks.append(" < ".join(f"{Path(code.co_filename).stem}.{code.co_name}" for code in codes))


def read_pauses(path: Path) -> list[Pause]:
    """Return the pauses whose lines are complete."""
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [msgspec.json.decode(line, type=Pause) for line in lines]


def main() -> None:
    from flyq.__main__ import main as run_flyq
    from flyq.cli import serve
    from flyq.program.runtime import run_async

    path = Path(sys.argv.pop(1))

    async def probed(broker: Coroutine[Any, Any, None]) -> None:
        with PauseProbe(path):
            await broker

    serve.run_async = lambda broker: run_async(probed(broker))
    run_flyq()


if __name__ == "__main__":
    main()
