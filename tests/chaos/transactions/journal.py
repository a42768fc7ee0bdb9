"""What a transactional worker writes for each input record, and the file in which it records its attempts."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

from tests.chaos.transactions.check import Attempt, Outcome, Write

INPUT, OUTPUT, STATE = "txn-input", "txn-output", "txn-state"
CHECKPOINTS = "txn-checkpoints"
PARTITIONS = {INPUT: 2, OUTPUT: 3, STATE: 2}
_INPUTS_PER_KEY = 4
"""A key is replaced a few times and then stays, so that later writes do not hide a loss."""


def writes_of(name: str, group: str, inputs: Sequence[tuple[int, int]], *, aborts: bool) -> list[Write]:
    """Return an attempt's records: for each input, two in different partitions and one in the compacted topic.

    An attempt that `aborts` uses the previous key, whose committed value compaction must keep (T9).
    """
    writes = []
    for partition, offset in inputs:
        value, key = f"{name}/{partition}:{offset}", f"{group}/{partition}/{offset // _INPUTS_PER_KEY - aborts}"
        writes += [Write(OUTPUT, (offset + n) % PARTITIONS[OUTPUT], None, value) for n in range(2)]
        writes.append(Write(STATE, partition, key, value))
    return writes


class Journal:
    """Records each attempt before its first send, so that a killed worker leaves an unknown outcome."""

    def __init__(self, path: Path, group: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._worker, self._group = path.stem, group
        self._count = 0

    def begin(self, inputs: Sequence[tuple[int, int]], *, aborts: bool) -> Attempt:
        """Record a new attempt. If it `aborts`, the worker must never try to commit it."""
        self._count += 1
        name = f"{self._worker}.{self._count}"
        writes = writes_of(name, self._group, inputs, aborts=aborts)
        attempt = Attempt(name, self._group, inputs, writes, "aborted" if aborts else "unknown")
        self._append(attempt)
        return attempt

    def end(self, attempt: Attempt, outcome: Outcome) -> None:
        """Record the outcome that the client reported."""
        self._append([attempt.name, outcome])

    def _append(self, entry: Sequence[object]) -> None:
        os.write(self._file, json.dumps(entry).encode() + b"\n")


def read_journal(path: Path) -> list[Attempt]:
    """Return a worker's attempts, ignoring a last line truncated by a kill."""
    attempts: dict[str, Attempt] = {}
    for line in path.read_bytes().split(b"\n")[:-1]:
        match json.loads(line):
            case [name, outcome]:
                attempts[name] = attempts[name]._replace(outcome=outcome)
            case [name, group, inputs, writes, outcome]:
                attempts[name] = Attempt(name, group, [*map(tuple, inputs)], [Write(*w) for w in writes], outcome)
    return [*attempts.values()]
