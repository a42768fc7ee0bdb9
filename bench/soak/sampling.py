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

_METRIC_LINE = re.compile(r"^(\w+)(?:\{[^}]*\})? (\S+)$", re.MULTILINE)
_MIB = 1 << 20


class BrokerSample(NamedTuple):
    """One broker's resource usage and lag at one time."""

    resident: float
    """Resident memory in MiB."""
    in_use: float
    """Resident memory minus the freed memory that the allocator retains, if the broker reports that."""
    descriptors: int
    threads: int
    cpu_seconds: float
    disk_mib: float
    replica_lag: float
    """The largest follower lag, in seconds, of the partitions that this broker leads."""
    isr_shrinks: float
    group_lag: float
    """Records after the groups' committed offsets, in the partitions that this broker leads."""


def sample_broker(pid: int, address: str, directory: Path) -> BrokerSample:
    """Blocks for several milliseconds. Raises `OSError` or `HTTPException` if the broker does not respond."""
    metrics, resident = read_metrics(address), memory_mib(pid)
    return BrokerSample(
        resident=resident,
        in_use=resident - sum(metrics.get("process_freed_memory_bytes", [])) / _MIB,
        descriptors=len(os.listdir(f"/proc/{pid}/fd")),
        threads=len(os.listdir(f"/proc/{pid}/task")),
        cpu_seconds=cpu_seconds(pid),
        disk_mib=sum(file_sizes(directory)) / _MIB,
        replica_lag=max(metrics.get("flyq_follower_lag_seconds", []), default=0.0),
        isr_shrinks=sum(metrics["flyq_isr_shrinks_total"]),
        group_lag=sum(metrics.get("flyq_consumer_group_lag", [])),
    )


def read_metrics(address: str) -> dict[str, list[float]]:
    """Return the values of each metric, ignoring labels."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as response:
        text = response.read().decode()
    metrics: dict[str, list[float]] = {}
    for name, value in _METRIC_LINE.findall(text):
        metrics.setdefault(name, []).append(float(value))
    return metrics


def file_sizes(directory: Path) -> Iterator[int]:
    """Yield the allocated size of each file, skipping files that are deleted meanwhile."""
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                yield os.stat(os.path.join(parent, name)).st_blocks * 512


def logged_warnings(log: Path) -> list[str]:
    """Return the lines of a broker's log at level WARNING or higher."""
    with log.open(errors="replace") as lines:
        return [line.strip() for line in lines if re.search(r" (WARNING|ERROR|CRITICAL) ", line)]
