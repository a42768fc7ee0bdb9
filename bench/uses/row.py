"""What a row provides, and how its two programs are timed."""

from __future__ import annotations

import gc
import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from bench.process import cpu_seconds
from flyq.sync import Client


class Setup(NamedTuple):
    client: Client
    address: str
    kafka_address: str
    directory: Path
    scale: float

    def count(self, full: int) -> int:
        return max(2, round(full * self.scale))


class Programs(NamedTuple):
    """A use, and the program that it is compared with. `prepare` runs before each and `check` after it, untimed."""

    use: Callable[[], object]
    by_hand: Callable[[], object]
    check: Callable[[Any], bool]
    prepare: Callable[[], object] = lambda: None


def milliseconds(programs: Programs, program: Callable[[], object], broker: int) -> float:
    """Run one of the programs, and return the CPU time of this process, its ended children and the broker."""
    programs.prepare()
    gc.collect()
    gc.freeze()  # otherwise a program pays for collections that visit the benchmark's inputs
    before = _cpu_seconds(broker)
    try:
        result = program()
        seconds = _cpu_seconds(broker) - before
    finally:
        gc.unfreeze()
    if not programs.check(result):
        raise SystemExit(f"{program} gave a wrong result")
    return seconds * 1000


def _cpu_seconds(broker: int) -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime + cpu_seconds(broker)
