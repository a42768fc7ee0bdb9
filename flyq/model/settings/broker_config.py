"""Kafka's replication throttles: rates that are set per broker, and the topic settings that select replicas (A8).

`checked_broker_configs` runs in the replicated state machine, so the set of inputs that it accepts must not change.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

from flyq.model.errors import InvalidConfig

ALL_BROKERS = -1
"""The broker id under which the defaults for all brokers are stored."""
UNLIMITED = 2**63 - 1
LEADER_RATE = "leader.replication.throttled.rate"
FOLLOWER_RATE = "follower.replication.throttled.rate"
BROKER_CONFIG_KEYS = (LEADER_RATE, FOLLOWER_RATE, "replica.alter.log.dirs.io.max.bytes.per.second")
"""The per-broker settings, all in bytes per second. The last has no effect, because a broker has one log directory."""
LEADER_REPLICAS = "leader.replication.throttled.replicas"
FOLLOWER_REPLICAS = "follower.replication.throttled.replicas"


def checked_broker_configs(configs: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in canonical form. Raises `InvalidConfig`."""
    for key, text in configs.items():
        if key not in BROKER_CONFIG_KEYS:
            raise InvalidConfig(
                f"{key[:100]} cannot be set for a single broker; only replication throttles can, and topic defaults "
                "are set for all brokers"
            )
        if not re.fullmatch(r"\+?[0-9]{1,19}", text.strip(" \t\r\n")) or int(text) > UNLIMITED:
            raise InvalidConfig(f"{key}={text[:100]}: must be a number of bytes per second")
    return {key: str(int(text)) for key, text in configs.items()}


def includes_replica(replicas: str, partition: int, broker: int) -> bool:
    """Whether a value of `LEADER_REPLICAS` or `FOLLOWER_REPLICAS` includes a replica."""
    return replicas == "*" or (partition, broker) in _pairs(replicas)


@lru_cache(maxsize=16)
def _pairs(replicas: str) -> frozenset[tuple[int, int]]:
    return frozenset((int(partition), int(broker)) for partition, broker in re.findall(r"(\d+):(\d+)", replicas))
