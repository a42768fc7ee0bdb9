"""Sample the brokers' resource usage and replica lag from /proc, /metrics and their data directories."""

from __future__ import annotations

import contextlib
import os
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from bench.process import cpu_seconds, memory_mib

_LINE = re.compile(r"^(\w+)(?:\{[^}]*\})? (\S+)$", re.MULTILINE)
_MIB = 1 << 20


class Seen(NamedTuple):
    """Of one broker."""

    resident: float
    """Memory in MiB."""
    in_use: float
    """Of that, without what was freed and is kept for later; the same where a broker does not tell that."""
    descriptors: int
    threads: int
    cpu_seconds: float
    disk_mib: float
    replica_lag: float
    """Seconds since the last follower of the partitions that it leads had everything."""
    isr_shrinks: float
    group_lag: float
    """Records that groups have not committed, of the partitions that it leads."""


def look(pid: int, address: str, directory: Path) -> Seen:
    """As it is now. Takes some ms; not for an event loop. Raises `OSError` or `HTTPException` when
    the broker does not answer."""
    found, resident = read_metrics(address), memory_mib(pid)
    return Seen(
        resident=resident,
        in_use=resident - sum(found.get("process_freed_memory_bytes", [])) / _MIB,
        descriptors=len(os.listdir(f"/proc/{pid}/fd")),
        threads=len(os.listdir(f"/proc/{pid}/task")),
        cpu_seconds=cpu_seconds(pid),
        disk_mib=sum(sizes(directory)) / _MIB,
        replica_lag=max(found.get("flyq_follower_lag_seconds", []), default=0.0),
        isr_shrinks=sum(found["flyq_isr_shrinks_total"]),
        group_lag=sum(found.get("flyq_consumer_group_lag", [])),
    )


def read_metrics(address: str) -> dict[str, list[float]]:
    """The values of each metric, whatever their labels."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as answer:
        text = answer.read().decode()
    found: dict[str, list[float]] = {}
    for name, value in _LINE.findall(text):
        found.setdefault(name, []).append(float(value))
    return found


def sizes(directory: Path) -> Iterator[int]:
    """Bytes on the disk of each file; those that go meanwhile count nothing."""
    for where, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                yield os.stat(os.path.join(where, name)).st_blocks * 512


def complaints(log: Path) -> list[str]:
    """Lines of a broker's log that are warnings or worse."""
    with log.open(errors="replace") as lines:
        return [line.strip() for line in lines if re.search(r" (WARNING|ERROR|CRITICAL) ", line)]
