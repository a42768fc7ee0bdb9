"""Runs `flyq serve` and records the pauses of its event loop: `python -m bench.aged.pause_probe FILE serve ...`.

A pause is the CPU time of the whole process between two ticks of a timer, because a worker thread that keeps the GIL
also stops the loop. It is capped at the elapsed time, because threads can run in parallel.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

SHORTEST_SECONDS = 0.02
"""Shorter pauses are not recorded."""
_TICK_SECONDS = 0.01
_SAMPLE_SECONDS = 0.025
_FRAMES = 7


class Pause(msgspec.Struct):
    """Durations are CPU seconds."""

    ended: float
    """In `time.monotonic`, which all processes share."""
    seconds: float
    in_loop_thread: float
    in_collections: float
    stacks: list[tuple[str, int]]
    """The most frequent stacks, with their numbers of samples. Compiled functions have no frames."""


class PauseProbe:
    """Create it in the event loop's thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        self._ticked = time.monotonic(), time.process_time(), time.thread_time()
        self._stacks: list[str] = []
        self._collection_began = self._in_collections = 0.0

    def start(self) -> None:
        gc.callbacks.append(self._on_collection)
        threading.Thread(target=self._sample, name="pause-probe", daemon=True).start()
        self._tick()

    def _tick(self) -> None:
        now = time.monotonic(), time.process_time(), time.thread_time()
        elapsed, in_process, in_thread = (new - old for new, old in zip(now, self._ticked, strict=True))
        if (seconds := min(elapsed, in_process)) >= SHORTEST_SECONDS:
            pause = Pause(now[0], seconds, in_thread, self._in_collections, Counter(self._stacks).most_common(4))
            with self._path.open("ab") as file:
                file.write(msgspec.json.encode(pause) + b"\n")
        self._ticked, self._stacks, self._in_collections = now, [], 0.0
        self._loop.call_later(_TICK_SECONDS, self._tick)

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._collection_began = time.thread_time()
        else:
            self._in_collections += time.thread_time() - self._collection_began

    def _sample(self) -> None:
        """While the timer is late, note the stacks of the loop and of each worker that is in FlyQ's code."""
        while True:
            time.sleep(_SAMPLE_SECONDS)
            if time.process_time() - self._ticked[1] >= SHORTEST_SECONDS:
                self._stacks += [
                    ("loop: " if thread == self._loop_thread else "worker: ") + _describe(frame)
                    for thread, frame in sys._current_frames().items()
                    if thread == self._loop_thread or _is_working(frame)
                ]


def _is_working(frame: FrameType) -> bool:
    path = Path(frame.f_code.co_filename)
    return "flyq" in path.parts and path.name != "daemon_executor.py"  # in which idle workers wait


def _describe(frame: FrameType) -> str:
    """Name the innermost functions first."""
    codes = [caller.f_code for caller, _ in traceback.walk_stack(frame)][:_FRAMES]
    return " < ".join(f"{Path(code.co_filename).stem}.{code.co_name}" for code in codes)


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
        PauseProbe(path).start()
        await broker

    serve.run_async = lambda broker: run_async(probed(broker))
    run_flyq()


if __name__ == "__main__":
    main()
