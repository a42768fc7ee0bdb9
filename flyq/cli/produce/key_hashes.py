"""Warns if another hash than that of `flyq produce` has placed the keys of a compacted topic."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from flyq.cli.common.latest_batches import batches_before, end_offsets
from flyq.cli.common.output import note
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.records.key_mismatch import WRITE_SAMPLE, hash_of, mismatch_warning
from flyq.records.key_sample import KeySample

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster
    from flyq.model.messages.core import TopicDescription


async def warn_of_other_hash(cluster: Cluster, topic: TopicDescription, partitioner: str) -> bool:
    """Sample the topic's keys, and return whether another hash has placed them.

    `partitioner` overrides the topic's. A failed sample does not affect the write.
    """
    configs = {key: entry.value for key, entry in topic.configs.items()}
    partitioner = partitioner or configs.get("partitioner", "")
    is_compacted = "compact" in configs.get("cleanup.policy", "")
    if not (is_compacted and len(topic.partitions) > 1 and topic.may_read and hash_of(partitioner)):
        return False
    sample = KeySample(len(topic.partitions), WRITE_SAMPLE.records)
    tps = [TopicPartition(topic.name, each.partition) for each in topic.partitions if each.leader is not None]
    with suppress(FlyqError, TimeoutError):
        async with asyncio.timeout(cluster.link_wait(WRITE_SAMPLE.seconds)):
            for tp, end in await end_offsets(cluster, tps[: WRITE_SAMPLE.partitions]):
                sample.add(tp.partition, await batches_before(cluster, tp, end, WRITE_SAMPLE.bytes))
    if warning := mismatch_warning(sample, topic.name, partitioner, "--partitioner"):
        note(f"flyq: warning: {warning}")
    return warning is not None
