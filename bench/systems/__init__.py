"""Alternatives to FlyQ, adapted to run the same workloads."""

from __future__ import annotations

import importlib.metadata
from collections.abc import Collection

from bench.systems.kafka import Kafka
from bench.systems.nats import Nats
from bench.systems.rabbitmq_streams import RabbitmqStreams
from bench.systems.redis_streams import RedisStreams
from bench.systems.system import System

OTHERS: dict[str, type[System]] = {kind.name: kind for kind in (Kafka, Nats, RabbitmqStreams, RedisStreams)}
"""By the name that rows give them."""


def versions_of(names: Collection[str]) -> dict[str, str]:
    """Of the servers that were measured, and of their clients."""
    found = {}
    for name, kind in OTHERS.items():
        if name in names:
            found[name] = kind.check()
            found |= {client.name: importlib.metadata.version(client.package) for client in kind.clients}
    return found
