"""The soak test's results: a machine-readable file, a summary line and the verdict."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgspec

from bench.soak.judge import Curves, Judged
from bench.soak.load import Full

LATEST = Path(__file__).parents[1] / "results" / "soak.json"


class Records(msgspec.Struct):
    """Of all records. Numbers are of both readers and the probe together."""

    acknowledged: int = 0
    lost: int = 0
    doubled: int = 0
    errors: int = 0
    """Records that could not be delivered, and what else a client tells of harm."""
    unlike: int = 0
    """By how much the brokers' end offsets, and what the group has committed, differ from what was acknowledged."""

    @property
    def is_right(self) -> bool:
        """Everything acknowledged was read once and in order, and nothing failed."""
        return self.acknowledged > 0 and not (self.lost or self.doubled or self.errors or self.unlike)


class Results(msgspec.Struct):
    """All that `bench/results/soak.json` holds."""

    machine: dict[str, Any]
    versions: dict[str, str]
    command: str
    planned_minutes: float
    full: Full = msgspec.field(default_factory=lambda: Full(0.0, 0.0))
    rate: float = 0.0
    """Records a second that were asked for afterwards."""
    minutes: float = 0.0
    complete: bool = False
    """It ran for as long as planned, and all records were accounted for."""
    account: Records = msgspec.field(default_factory=Records)
    retries: int = 0
    """What clients had to try again, or reconnect for."""
    leader_changes: int = 0
    isr_shrinks: int = 0
    held_seconds: float = 0.0
    """For how long writing waited for readers, all partitions together."""
    disk_allowed: float = 0.0
    """MiB that retention lets all brokers have together."""
    judged: list[Judged] = []
    troubles: list[str] = []
    """What went wrong, in words: of clients, of the sampling, and warnings of brokers."""
    curves: Curves = {}

    def faults(self) -> list[str]:
        """Why this soak did not pass; nothing = it did."""
        found = [] if self.complete else ["it did not run to its end"]
        found += [] if self.account.is_right else ["the records are not right"]
        found += [f"{row.name} rose from {row.early:,.4g} to {row.late:,.4g} {row.unit}, {row.allowed:,.4g} are allowed"
                  for row in self.judged if not row.is_flat]  # fmt: skip
        found += [f"replicas fell out of sync {self.isr_shrinks} times"] if self.isr_shrinks else []
        disk = self.highest("disk")
        if disk > self.disk_allowed:
            found.append(f"{disk:,.0f} MiB were on the disk, {self.disk_allowed:,.0f} are what retention allows")
        return found

    def highest(self, name: str) -> float:
        """Of a curve, at any time."""
        return max((row.highest for row in self.judged if row.name == name), default=0.0)

    def most(self, kind: str) -> Judged | None:
        """Of the brokers' curves of a kind that which rose most."""
        rows = [row for row in self.judged if row.name.startswith(f"{kind} broker")]
        return max(rows, key=lambda row: row.late - row.early, default=None)

    def line(self) -> str:
        """In one line."""
        found = self.account
        parts = [f"{self.minutes:.0f} min", f"{found.acknowledged:,} records", f"{found.lost} lost",
                 f"{found.doubled} doubled"]  # fmt: skip
        if memory := self.most("in use"):
            parts.append(f"memory {memory.per_hour:+.1f} MiB/h")
        if descriptors := self.most("descriptors"):
            parts.append(f"descriptors {descriptors.late - descriptors.early:+.0f}")
        parts += [
            f"p99 first {row.early:.1f} ms last {row.late:.1f} ms"
            for row in self.judged
            if row.name == "acknowledged p99"
        ]
        return "soak: " + ", ".join(parts)

    def write(self, path: Path) -> None:
        """Whole or not at all: who reads it meanwhile sees the last one."""
        path.parent.mkdir(parents=True, exist_ok=True)
        new = path.with_suffix(".new")
        text = msgspec.json.format(msgspec.json.encode(self), indent=1)
        new.write_bytes(re.sub(rb"\n +(?=[-\d])", b" ", text) + b"\n")  # a curve is one line
        new.replace(path)
