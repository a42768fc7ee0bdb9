"""Admin requests to metadata commands: checks that need this broker's registries, the proposal, then the wait until the
change is in effect here.

What depends on the metadata alone (names, counts, keys, conflicts) is decided where the command is applied, on every
broker alike; a dry run asks the same function.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple

from flyq.broker.cluster.proposer import Proposer
from flyq.broker.services.interfaces import Services
from flyq.broker.services.serving_wait import ServingWait
from flyq.metadata.commands.commands import (
    AddPartitions,
    AlterTopicConfigs,
    Command,
    CreateTopic,
    DeleteTopic,
)
from flyq.metadata.image.image import TopicState
from flyq.model.config_input import normalize_config
from flyq.model.errors import (
    InvalidConfig,
    InvalidRequest,
    UnknownTopic,
)
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC
from flyq.model.messages.core import NewTopic, TopicAlteration
from flyq.model.names import check_changeable, check_topic_name
from flyq.model.registry import Registry
from flyq.model.topic_config import strategies_of_partitions
from flyq.security.validation.validators import check_validator_names
from flyq.storage.compaction.strategy import COMPACTION_STRATEGIES
from flyq.storage.segment.index_strategy import INDEX_STRATEGIES
from flyq.storage.segment.retention import RETENTION_STRATEGIES

DEFAULT_REPLICATION_FACTOR = 3
"""At most: a smaller cluster has as many replicas as brokers."""

PARTITIONERS: Registry[str] = Registry("partitioner")
"""Partitioners run in clients; the broker knows their names, so that a topic cannot ask for one that does not exist."""
for _name in ("sticky-key-hash", "key-hash", "round-robin"):
    PARTITIONERS.register(_name, _name)


class Change(NamedTuple):
    """What became of a topic."""

    topic_id: int
    partitions: int


def check_strategies(configs: Mapping[str, str], partitions: int = MAX_PARTITIONS_PER_TOPIC) -> None:
    """Raise `InvalidConfig` for a strategy that this broker does not know, and for one of a partition that a topic of
    so many has not. `configs` are canonical."""
    named: list[tuple[str, str, Registry[Any]]] = [
        (key, configs[key], registry)
        for key, registry in (
            ("index.strategy", INDEX_STRATEGIES),
            ("retention.strategy", RETENTION_STRATEGIES),
            ("compaction.strategy", COMPACTION_STRATEGIES),
            ("partitioner", PARTITIONERS),
        )
        if key in configs
    ]
    by_partition = strategies_of_partitions(configs.get("index.strategy.partitions", ""))
    if by_partition and max(by_partition) >= partitions:
        there = f"there is no partition {max(by_partition)}, the topic has {partitions}"
        raise InvalidConfig(f"index.strategy.partitions: {there}")
    named += [("index.strategy.partitions", name, INDEX_STRATEGIES) for name in by_partition.values()]
    for key, name, registry in named:
        try:
            registry.get(name)
        except InvalidConfig as error:
            raise InvalidConfig(f"{key}: {error.message}") from None
    try:
        check_validator_names(configs.get("validators", ""))
    except InvalidConfig as error:
        raise InvalidConfig(f"validators: {error.message}") from None


class Controller:
    """All methods raise `FlyqError`; a returned change is in effect on this broker."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._proposer = Proposer(services)
        self._serving = ServingWait(services.broker_id, services.partitions, services.image, services.peer_calls)

    async def create(self, wanted: NewTopic, deadline: float, *, dry_run: bool = False) -> Change:
        """Make a topic; returns when all its partitions can be written, wherever they are led (M7)."""
        image = self._services.image()
        check_topic_name(wanted.name)
        configs = normalize_config(wanted.configs)
        check_strategies(configs, wanted.partitions)
        command = CreateTopic(
            name=wanted.name,
            partitions=wanted.partitions,
            replication_factor=wanted.replication_factor or min(DEFAULT_REPLICATION_FACTOR, len(image.brokers)),
            configs=configs,
            time_ms=self._services.wall_ms(),
        )
        if dry_run:
            self._proposer.try_out(command)
            return Change(0, wanted.partitions)
        reply = await self._proposer.propose(command, deadline=deadline)
        change = Change(reply["topic_id"], reply["partitions"])
        await self._serving.wait(change.topic_id, change.partitions, deadline)
        return change

    async def delete(self, name: str, deadline: float) -> Change:
        """Delete a topic; returns when its partitions are no longer served here."""
        topic = await self._changeable(name, deadline)
        await self._proposer.propose(DeleteTopic(topic.topic_id, self._services.wall_ms()), deadline=deadline)
        ids = [p.id for p in topic.partitions]
        await self._services.partitions.wait_until_gone(ids, _left(deadline))
        self._services.metrics.forget_topic(name)
        return Change(topic.topic_id, len(ids))

    async def alter(self, wanted: TopicAlteration, deadline: float, *, dry_run: bool = False) -> Change:
        """Change configuration and partition count. Everything is tried first; only then is anything proposed, the
        partitions before the configuration, which can then fail only if the topic is deleted meanwhile."""
        topic = await self._changeable(wanted.name, deadline)
        count = wanted.partitions or len(topic.partitions)
        configs = normalize_config(wanted.set_configs)
        check_strategies(configs, count)
        commands: list[Command] = []
        if wanted.partitions:
            commands.append(AddPartitions(topic.topic_id, wanted.partitions, len(topic.partitions)))
        if wanted.set_configs or wanted.remove_configs:
            commands.append(AlterTopicConfigs(topic.topic_id, configs, list(wanted.remove_configs)))
        if not commands:
            raise InvalidRequest(f"nothing to change for topic {wanted.name!r}")
        for command in commands:
            self._proposer.try_out(command)
        if not dry_run:
            for command in commands:
                await self._proposer.propose(command, deadline=deadline)
            await self._services.partitions.wait_applied(_left(deadline))
            await self._serving.wait(topic.topic_id, count, deadline)
        return Change(topic.topic_id, count)

    # -- parts --------------------------------------------------------------------------------------------

    async def _changeable(self, name: str, deadline: float) -> TopicState:
        """The topic, also when another broker was told of it a moment ago."""
        check_topic_name(name)
        check_changeable(name)
        topic = self._services.image().topic(name)
        if topic is None:
            await self._proposer.refresh(deadline)
            topic = self._services.image().topic(name)
        if topic is None:
            raise UnknownTopic(f"there is no topic {name!r}")
        return topic


def _left(deadline: float) -> float:
    return max(0.0, deadline - asyncio.get_running_loop().time())
