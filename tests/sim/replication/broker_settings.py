"""Different `log` settings on each broker, which change whenever it restarts (F11)."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.replication.world import World

CHOICES = {
    "flush.policy": ("group", "group", "interval", "os"),
    "flush.ms": ("20", "150", "5000"),  # a pending flush must be over before the check of I19 ends
    "flush.messages": ("3", "10000"),
    "segment.bytes": ("4096", "8192", "65536"),
    "index.strategy": ("sparse-bytes", "per-batch"),
    "index.interval.bytes": ("64", "4096"),
}


class BrokerSettings:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"broker settings {world.seed}")

    def draw(self, broker: int) -> dict[str, str]:
        """Return the topic defaults of a broker that is starting."""
        defaults = {key: self._rng.choice(values) for key, values in CHOICES.items()}
        self._world.trace("settings", broker, defaults)
        self._world.counts["broker settings"] += 1
        return defaults

    def leave_to_brokers(self, configs: dict[str, str]) -> dict[str, str]:
        """Return a new topic's configuration without the settings that would override the brokers'."""
        return {key: value for key, value in configs.items() if key not in CHOICES}
