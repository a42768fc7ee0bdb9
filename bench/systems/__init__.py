"""The systems that FlyQ is compared with."""

from __future__ import annotations

from bench.systems.kafka import Kafka
from bench.systems.system import System

SYSTEMS: dict[str, type[System]] = {Kafka.name: Kafka}
