"""What a run reports besides its topics and groups."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from flyq.model.errors import FlyqError


class Omission(NamedTuple):
    """Something in Kafka that is not carried over."""

    kind: str
    name: str
    reason: str


@dataclass
class Report:
    """`problems` holds the first error of each partition, topic or group. Any problem keeps all topics closed."""

    problems: dict[str, FlyqError] = field(default_factory=dict)
    omissions: list[Omission] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    copied_records: int = 0
    copied_bytes: int = 0

    def warn(self, message: str) -> None:
        if message not in self.warnings:
            self.warnings.append(message)

    def fail(self, name: object, error: FlyqError) -> None:
        self.problems.setdefault(str(name), type(error)(error.message.removeprefix(f"{name}: ")))
