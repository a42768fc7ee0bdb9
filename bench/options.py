"""The options of a benchmark run."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class Options(NamedTuple):
    """How brokers are started, and how long and how often they are measured."""

    directory: Path
    """Holds all data files, so it must be on the disk to measure."""
    runs: int = 3
    seconds: float = 5.0
    """The duration of one run."""
    smoke: bool = False
    """Skip warm-ups and the waits for idle brokers."""
    nodes: int = 1
    peer_tls: bool = False
    security: bool = False
    """Clients of a cluster must use TLS and log in."""
    kafka_listener: bool = False
    accelerator: bool = True
    profiler: str = ""
    """A command to run while a row is timed, in which `{pid}` stands for a broker's process ID."""
    python: str = ""
    """The interpreter whose installed FlyQ the brokers run; empty for the working tree."""
    source: str = ""
    """A source tree whose FlyQ the brokers run instead."""
    program: tuple[str, ...] = ("-m", "flyq")
    """The interpreter's arguments that run the `flyq` command."""
    environment: tuple[tuple[str, str], ...] = ()
    """Further environment variables of FlyQ's brokers."""
