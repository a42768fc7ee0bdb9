"""The CPU use of other processes and virtual machines. The load average would include the benchmark's own."""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

_STAT = Path("/proc/stat")
_KERNEL_THREAD = 0x00200000
"""PF_KTHREAD. Kernel threads do the benchmark's own network and disk work."""


class Process(NamedTuple):
    """`seconds` includes the CPU time of exited children, so that short commands count too."""

    name: str
    parent: int
    seconds: float


def read_processes() -> dict[int, Process]:
    """Return all processes except kernel threads, by ID. See proc_pid_stat(5)."""
    processes = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process has ended
            head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
            fields = tail.split()
            if not int(fields[6]) & _KERNEL_THREAD:
                seconds = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
                processes[int(pid)] = Process(head.partition("(")[2], int(fields[1]), seconds)
    return processes


def outside(processes: Mapping[int, Process], root: int) -> dict[int, Process]:
    """Return the processes that are neither `root` nor its descendants."""
    own = {root}
    while children := {pid for pid, process in processes.items() if process.parent in own} - own:
        own |= children
    return {pid: process for pid, process in processes.items() if pid not in own}


def stolen_share(before: str, after: str) -> float:
    """Return the share of all CPU time that a hypervisor withheld between two readings of proc_stat(5)."""
    ticks = [int(new) - int(old) for old, new in zip(before.split()[1:9], after.split()[1:9], strict=True)]
    return ticks[-1] / max(sum(ticks), 1)


class OtherLoad:
    """Measures from its creation."""

    def __init__(self) -> None:
        self._begin, self._before = time.monotonic(), self._read()
        self._stat = _STAT.read_text()

    @staticmethod
    def _read() -> Counter[str]:
        others = outside(read_processes(), os.getpid())
        return Counter({f"{process.name} (pid {pid})": process.seconds for pid, process in others.items()})

    def cores(self) -> float:
        return max(self._read().total() - self._before.total(), 0) / (time.monotonic() - self._begin)

    def steal(self) -> float:
        return stolen_share(self._stat, _STAT.read_text())

    def busiest(self) -> list[str]:
        return [name for name, _ in (self._read() - self._before).most_common(3)]
