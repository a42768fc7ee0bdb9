"""The options of a benchmark run."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bench.pool import BrokerPool

GIB = 1 << 30


class Options(NamedTuple):
    """`seconds` bounds a throughput run, `records` (0 = the workload's own number) a latency run and, if given, a
    throughput run too. `directory` is on the disk to measure, and holds all data files. `peer_tls` says
    how the brokers of a cluster talk to each other. `shared`: the broker of those workloads that need none of
    their own; `kept`: the same of other systems."""

    directory: Path
    runs: int = 3
    seconds: float = 1.0
    records: int = 0
    partitions: int = 6
    systems: frozenset[str] = frozenset({"flyq", "limit"})
    recovery_bytes: int = GIB
    large: bool = False
    settle_seconds: float = 2.0
    quick: bool = False
    nodes: int = 1
    peer_tls: bool = False
    kafka_listener: bool = False
    accelerator: bool = True
    shared: BrokerPool | None = None
    kept: BrokerPool | None = None

    def client(self, name: str) -> str:
        """How a row calls a client of the brokers that are measured."""
        return f"{name}, peer TLS" if self.nodes > 1 and self.peer_tls else name

    def samples(self, usual: int) -> int:
        """Records of a latency run."""
        return self.records or (max(usual // 40, 10) if self.quick else usual)

    def scaled(self, usual: int, least: int) -> int:
        """A number of records that takes about `seconds`, given the number that takes about one second."""
        return self.records or max(int(usual * self.seconds), least)


class Stop:
    """When a throughput run has sent enough: after `seconds`, or a number of bytes that bounds the disk used."""

    def __init__(self, options: Options, value_size: int) -> None:
        self.limit = options.records or max(int(GIB / options.nodes / value_size * max(options.seconds, 0.1)), 1)
        self.seconds = 3600.0 if options.records else options.seconds
        self.clock: Callable[[], float] = time.perf_counter
        self.begin = 0.0
        self.sent = 0

    def start(self) -> None:
        """The clock starts."""
        self.begin = self.clock()

    def take(self, count: int) -> bool:
        """May `count` more records be sent? They are counted as sent then."""
        if not self.more():
            return False
        self.sent += count
        return True

    def more(self) -> bool:
        """For who reads: is there more to come, and time for it? What was read is added to `sent`."""
        return self.sent < self.limit and self.clock() - self.begin < self.seconds

    def elapsed(self) -> float:
        """Seconds since the start."""
        return self.clock() - self.begin
