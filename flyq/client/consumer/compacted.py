"""Bounded reads of topics that may be compacted meanwhile.

Compaction can remove an unread record in favour of one beyond the stop offset, so that the read lacks its key. The
removed record leaves a *gap*: an offset without a record. Its replacement lies below the end offset that the broker
reported with that gap. Transactions and earlier compaction leave gaps too, and a client cannot tell them apart.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.consumer.bounded import BoundedRead
from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.records import ConsumerRecord
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.compaction import CompactionInfo, DescribeCompactionRequest, DescribeCompactionResponse
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis

_DESCRIBE_SECONDS = 3.0


class CatchUpRead(BoundedRead):
    """Reads to the stop offsets, and then to the end offsets of that time. In that second part, a gap moves the stop.

    The read thus ends even if producers are faster, unless it keeps finding gaps.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._is_catching_up = False
        self._fully_fetched: dict[TopicPartition, int] = {}
        """The partitions that are buffered up to their stop offset, each with the generation of that buffer."""

    @property
    def is_done(self) -> bool:
        return self._is_catching_up and not self.positions

    async def poll(self, max_records: int | None = None) -> list[ConsumerRecord]:
        if self.positions:
            return await super().poll(max_records)
        starts = {tp: max(self._starts[tp], stop) for tp, stop in self._stops.items()}
        ends = await self._consumer.end_offsets(list(starts))
        # If a log has become shorter, the read must fail instead of ending there.
        self._begin(starts, {tp: max(end, self._consumer.high_watermark(tp)) for tp, end in ends.items()})
        self._is_catching_up = True
        return []

    def _on_gap(self, tp: TopicPartition) -> None:
        state = self._consumer._state(tp)
        if self._is_catching_up and self._fully_fetched.get(tp) != state.generation:
            self._stops[tp] = max(self._stops[tp], state.high_watermark)
            if state.fetch_from >= self._stops[tp]:
                self._fully_fetched[tp] = state.generation


class CheckedRead(BoundedRead):
    """Warns at its end if keys may be missing. The warning recommends `catch_up_option`."""

    def __init__(self, *args: Any, catch_up_option: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._catch_up_option = catch_up_option
        self._suspects: dict[TopicPartition, PartitionState] = {}
        """The partitions that had a gap after their log had grown."""

    async def poll(self, max_records: int | None = None) -> list[ConsumerRecord]:
        records = await super().poll(max_records)
        if self.is_done and self._suspects and (affected := await self._compacted_past_stops()):
            others = f" (and in {len(affected) - 1} more partitions)" if affected[1:] else ""
            self._warn(
                f"keys may be missing in {affected[0]}{others}: compaction may have replaced unread records with ones "
                f"written after the read began; to get every key, use {self._catch_up_option}"
                + ("" if self._times.until is None else " and no end time")
            )
        return records

    def _on_gap(self, tp: TopicPartition) -> None:
        if (state := self._consumer._state(tp)).high_watermark > self._stops[tp]:
            self._suspects[tp] = state

    async def _compacted_past_stops(self) -> list[TopicPartition]:
        """Ask each broker that has served a suspect, because replicas are compacted independently."""
        states, cluster = self._suspects.values(), self._consumer._cluster
        brokers = list({broker for state in states for broker in state.served_by})
        requests = [_describe(cluster, broker, [s for s in states if broker in s.served_by]) for broker in brokers]
        infos = dict(zip(brokers, await asyncio.gather(*requests), strict=True))
        return sorted(
            state.tp
            for state in states
            if may_be_compacted_past(self._stops[state.tp], [infos[broker].get(state.tp) for broker in state.served_by])
        )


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
    """Describe the broker's replicas, omitting any that fail: the read itself has succeeded."""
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
