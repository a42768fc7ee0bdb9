"""Bounded reads of topics that may be compacted meanwhile.

Compaction can remove an unread record in favour of one beyond the stop offset, so that the read lacks its key. The
removed record leaves a *gap*: an offset without a record. Its replacement lies below the end offset that the broker
reported with that gap. Transactions and earlier compaction leave gaps too, and a client cannot tell them apart.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.consumer.bounded import BoundedRead
from flyq.client.consumer.consumer import Consumer
from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.records import ConsumerRecord
from flyq.model.errors import FlyqError, OffsetOutOfRange
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.compaction import CompactionInfo, DescribeCompactionRequest, DescribeCompactionResponse
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis

_DESCRIBE_SECONDS = 3.0
_RECHECK_SECONDS = 0.2
_MAX_EXTENSIONS = 10
"""Bounds a read that compaction keeps overtaking, because the producers are faster than the reader."""

_Replicas = dict[TopicPartition, list[CompactionInfo | None]]
_ByBroker = dict[TopicPartition, dict[int, CompactionInfo | None]]


class CompleteRead(BoundedRead):
    """Returns every key: where compaction has passed a stop offset, the read continues to the replacing records.

    It raises `OffsetOutOfRange` instead if it has an end time, which would omit those records, or if compaction keeps
    overtaking it.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._extensions_left = _MAX_EXTENSIONS if self._times.until is None else 0
        self._suspects: dict[TopicPartition, int] = {}
        """The partitions that had a gap after their log had grown, each with its end offset at the last gap."""

    @property
    def is_done(self) -> bool:
        return not self.positions and not self._suspects

    async def poll(self, max_records: int | None = None) -> list[ConsumerRecord]:
        if self.positions:
            return await super().poll(max_records)
        # An extension is harmless, so only an error is worth waiting for certainty.
        replicas = await (self._describe_suspects() if self._extensions_left else self._describe_when_settled())
        affected = sorted(tp for tp, infos in replicas.items() if may_be_compacted_past(self._stops[tp], infos))
        if affected and not self._extensions_left:
            raise self._missing_keys(affected)
        self._extensions_left -= 1
        self._begin({tp: self._stops[tp] for tp in affected}, {tp: self._suspects[tp] for tp in affected})
        self._suspects.clear()
        return []

    def _on_gap(self, tp: TopicPartition) -> None:
        if (end := self._consumer.high_watermark(tp)) > self._stops[tp]:
            self._suspects[tp] = end

    def _missing_keys(self, affected: list[TopicPartition]) -> OffsetOutOfRange:
        others = f" (and in {len(affected) - 1} more partitions)" if affected[1:] else ""
        remedy = "read without an end time" if self._times.until is not None else "read faster than the producers write"
        return OffsetOutOfRange(
            f"keys may be missing in {affected[0]}{others}, because compaction replaces unread records with ones "
            f"written after the read began. To get every key, {remedy}, or raise the topic's min.compaction.lag.ms"
        )

    async def _describe_when_settled(self) -> _Replicas:
        """Wait up to `request_timeout_ms` for running passes to end and for every replica to respond."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._consumer._cluster.settings.request_timeout_ms / 1000
        while True:
            replicas = await self._describe_suspects()
            suspected = [infos for tp, infos in replicas.items() if may_be_compacted_past(self._stops[tp], infos)]
            is_settled = all(info is not None and info.state != "running" for infos in suspected for info in infos)
            if is_settled or loop.time() >= deadline:
                return replicas
            await asyncio.sleep(_RECHECK_SECONDS)

    async def _describe_suspects(self) -> _Replicas:
        described = await describe_served(self._consumer, self._suspects)
        return {tp: list(infos.values()) for tp, infos in described.items()}


async def describe_served(consumer: Consumer, tps: Iterable[TopicPartition]) -> _ByBroker:
    """Describe each replica that has served one of the partitions, because replicas are compacted independently."""
    return await describe_replicas(consumer._cluster, {state: state.served_by for state in map(consumer._state, tps)})


async def describe_replicas(cluster: Cluster, replicas: Mapping[PartitionState, Sequence[int]]) -> _ByBroker:
    """Describe each partition on its given brokers. None is a replica whose state is unknown."""
    brokers = list({broker for ids in replicas.values() for broker in ids})
    requests = [_describe(cluster, broker, [s for s, ids in replicas.items() if broker in ids]) for broker in brokers]
    infos = dict(zip(brokers, await asyncio.gather(*requests), strict=True))
    return {state.tp: {broker: infos[broker].get(state.tp) for broker in ids} for state, ids in replicas.items()}


def may_lack_tombstones(offset: int, replicas: list[CompactionInfo | None]) -> bool:
    """Whether a tombstone at or after `offset` may have been removed."""
    horizons = [info.tombstone_horizon for info in replicas if info is not None and info.tombstone_horizon is not None]
    if len(horizons) < len(replicas):
        return may_be_compacted_past(offset, replicas)
    return any(horizon > offset for horizon in horizons)


def may_be_compacted_past(offset: int, replicas: list[CompactionInfo | None]) -> bool:
    """Whether a record at or after `offset` may have replaced another. None is a replica whose state is unknown."""
    known = [info for info in replicas if info is not None]
    if any(info.compacted_to > offset for info in known):
        return True
    if any(info.state == "not-compacted" for info in known):
        return False
    # A pass replaces segments before it advances `compacted_to`.
    return any(info is None or info.state in ("running", "failed") for info in replicas)


async def _describe(
    cluster: Cluster, broker: int, states: list[PartitionState]
) -> dict[TopicPartition, CompactionInfo]:
    """Describe the broker's replicas, omitting any that fail."""
    infos: dict[TopicPartition, CompactionInfo] = {}
    with suppress(FlyqError, TimeoutError):
        async with asyncio.timeout(cluster.link_wait(_DESCRIBE_SECONDS)):
            connection = await cluster.connection(broker)
            for start in range(0, len(states), MAX_PARTITIONS_PER_REQUEST):
                chunk = states[start : start + MAX_PARTITIONS_PER_REQUEST]
                refs = [PartitionRef(state.topic_id, state.tp.partition) for state in chunk]
                request = DescribeCompactionRequest(partitions=refs)
                found, _ = await cluster.request(
                    connection, apis.DESCRIBE_COMPACTION, request, DescribeCompactionResponse
                )
                infos |= {state.tp: info for state, info in zip(chunk, found.partitions, strict=True) if not info.error}
    return infos
