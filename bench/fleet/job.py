"""The input and output of a client process. `native.py` and the Go program in `go/` implement the same roles.

A process gets its job as a JSON argument, prepares its clients and prints `ready`. SIGUSR1 starts the timed section,
which ends with `done`. After a second SIGUSR1, it checks what it counted, writes its outcome and prints `checked`.
"""

from __future__ import annotations

import msgspec

COMMITTED_OFFSETS = 1000
"""The `commit` role cycles through this many offsets, so its partition needs at least this many records."""


class Job(msgspec.Struct, frozen=True):
    """`clients` clients with one role, numbered from `first`. Each has its own connections."""

    role: str
    address: str
    topic: str
    partitions: int
    group_prefix: str
    """A client's group ID is this prefix followed by the client's number."""
    seconds: float
    first: int = 0
    clients: int = 1
    records: int = 0
    """How many records `fill` and `pace` write, and `replay` and `follow` expect."""
    backlog: int = 0
    """How many records `follow` reads before it is ready."""
    value_bytes: int = 600
    max_wait_ms: int = 0
    """How long a fetch waits for records; 0 for the library's default."""
    rate: float = 0
    """The mean operations per second of each `produce` or `commit` client; 0 for clients that never pause."""
    reports_times: bool = False
    """Whether `produce` and `commit` report how long each operation took."""
    authority: str = ""
    """The path of the CA certificate. If it is set, clients use TLS and log in."""
    user: str = ""
    password: str = ""
    output: str = ""
    """The path of the file for the outcome."""


class Outcome(msgspec.Struct):
    """The sum over the clients of a process."""

    operations: int = 0
    """Records acknowledged or received, or commits, in the timed section."""
    written: int = 0
    """Records acknowledged, including the preparation."""
    seconds: float = 0.0
    ages: list[float] = []
    """The seconds from sending each record to receiving it, or those that each operation took."""
