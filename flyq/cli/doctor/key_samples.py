"""Reads a bounded sample of each topic's latest keys for `flyq doctor`. Only counts leave this module."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from flyq.cli.common.latest_batches import batches_before, end_offsets
from flyq.client.bulk.concurrency import for_each
from flyq.health.facts import KeyFacts, SplitKeys
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB, MIB
from flyq.model.messages import core as m
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE
from flyq.records.key_sample import KeySample

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster

_PARTITIONS_PER_TOPIC = 64
_BYTES_PER_PARTITION = 64 * KIB
_TOTAL_BYTES = 64 * MIB
_SECONDS = 5.0


async def sample_keys(cluster: Cluster, topics: Sequence[m.TopicDescription]) -> KeyFacts:
    """Sample the topics that have several partitions. Compacted ones come first, because they keep stale values."""
    wanted = [
        topic
        for topic in topics
        if len(topic.partitions) > 1
        and not (topic.internal or _setting(topic, RESTORE_INCOMPLETE))
        and _setting(topic, "partitioner") != "round-robin"
    ]
    wanted.sort(key=lambda topic: "compact" not in _setting(topic, "cleanup.policy"))
    facts = KeyFacts(unread={topic.name: "the sample's time or size limit was reached" for topic in wanted})
    bytes_left = _TOTAL_BYTES

    async def sample_topic(topic: m.TopicDescription) -> None:
        nonlocal bytes_left
        sample = KeySample(len(topic.partitions))
        tps = [TopicPartition(topic.name, p.partition) for p in topic.partitions if p.leader is not None]
        try:
            for tp, end in await end_offsets(cluster, tps[:_PARTITIONS_PER_TOPIC] if bytes_left > 0 else []):
                if bytes_left <= 0:
                    break
                sample.add(tp.partition, batches := await batches_before(cluster, tp, end, _BYTES_PER_PARTITION))
                bytes_left -= len(batches)
        except FlyqError as error:
            facts.unread[topic.name] = error.message
            return
        split, hashes = sample.split()
        if hashes:
            partitioner, chance = _setting(topic, "partitioner"), sample.may_be_chance(hashes)
            facts.split.append(SplitKeys(topic.name, partitioner, len(sample), split, hashes, chance))
        if sample.skipped and not sample:
            facts.unread[topic.name] = "the latest batches are too large to sample, or invalid"
        elif bytes_left > 0:
            del facts.unread[topic.name]

    with suppress(TimeoutError):
        async with asyncio.timeout(cluster.link_wait(_SECONDS)):
            await for_each(wanted, sample_topic)
    return facts


def _setting(topic: m.TopicDescription, key: str) -> str:
    return topic.configs[key].value if key in topic.configs else ""
