"""Admin operations that describe, verify and rebuild indexes."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Collection, Iterable, Sequence

import msgspec

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, error_from_code
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MIB
from flyq.model.messages import cluster as c
from flyq.model.messages import index as i
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis

VERIFY_BYTES = 64 * MIB
"""Bytes of the log that one request checks an index against."""
VERIFY_SECONDS = 60.0
"""The timeout of one verification request, which allows for a slow disk."""


class BrokerIndex(msgspec.Struct, frozen=True):
    """An index of a replica, and the broker that stores it.

    `index.kind` is `offset,time` for the offset and time indexes, or the field name of a secondary index.
    """

    broker_id: int
    index: i.IndexInfo


class IndexCheck(msgspec.Struct, frozen=True):
    """The faults found in one index of a replica. `error` is set if verification did not finish."""

    broker_id: int
    topic: str
    partition: int
    faults: list[i.IndexGap]
    error: FlyqError | None = None
    kind: str = i.OFFSETS_AND_TIMES


class IndexRebuild(msgspec.Struct, frozen=True):
    """The numbers of segments and secondary indexes being rebuilt on a replica, or the error."""

    broker_id: int
    topic: str
    partition: int
    segments: int
    error: FlyqError | None = None
    secondary: int = 0


@checked_methods
class IndexAdmin(BaseAdmin):
    async def describe_indexes(self, states: Sequence[c.PartitionDescription]) -> list[BrokerIndex]:
        """Describe the indexes of every replica, omitting brokers that fail to respond.

        Args:
            states: Partitions, as returned by `describe_partitions`.

        Returns:
            For each index: its strategy, density and gaps, how much data it does not cover yet, and any error.
        """

        async def query(refs: list[PartitionRef], connection: Connection) -> list[i.IndexInfo]:
            indexes: list[i.IndexInfo] = []
            while refs:
                request = i.DescribeIndexesRequest(refs)
                response = await self._executor.send(connection, apis.DESCRIBE_INDEXES, request)
                indexes += response.indexes
                # A response is limited in size, so request the omitted partitions again.
                described = {(index.topic_id, index.partition) for index in response.indexes}
                refs = [ref for ref in refs if (ref.topic_id, ref.partition) not in described] if described else []
            return indexes

        indexes: list[BrokerIndex] = []
        for broker_id, refs in _by_broker(states):
            results = (await self._executor.ask_brokers(functools.partial(query, refs), [broker_id]))[broker_id]
            if not isinstance(results, FlyqError):
                indexes += [BrokerIndex(broker_id, index) for index in results]
        return indexes

    async def verify_indexes(
        self, states: Sequence[c.PartitionDescription], kinds: Collection[str] = ()
    ) -> list[IndexCheck]:
        """Verify every replica's indexes, reading its whole log once per index. Brokers rebuild faulty indexes.

        Args:
            states: Partitions, as returned by `describe_partitions`.
            kinds: Indexes to include: secondary index fields, or `"offset,time"` for the offset and time indexes.
                Empty means all.

        Returns:
            The faults, or the error, for each index of each replica.
        """
        targets = [
            (broker, state, i.OFFSETS_AND_TIMES)
            for state in states
            for broker in state.replicas
            if not kinds or i.OFFSETS_AND_TIMES in kinds
        ]
        by_id = {(state.topic_id, state.partition): state for state in states}
        undescribed = {(broker, *key) for key, state in by_id.items() for broker in state.replicas}
        for broker_index in await self.describe_indexes(states):
            index = broker_index.index
            undescribed.discard((broker_index.broker_id, index.topic_id, index.partition))
            if index.kind != i.OFFSETS_AND_TIMES and (not kinds or index.kind in kinds):
                targets.append((broker_index.broker_id, by_id[index.topic_id, index.partition], index.kind))
        # The indexes of these replicas are unknown, because their brokers did not respond. Try the requested kinds
        # anyway, so that each replica is reported with its error and does not appear to be verified.
        for broker, topic_id, partition in sorted(undescribed):
            targets += [(broker, by_id[topic_id, partition], kind) for kind in kinds if kind != i.OFFSETS_AND_TIMES]
        limit = asyncio.Semaphore(4)

        async def verify_index(broker_id: int, state: c.PartitionDescription, kind: str) -> IndexCheck:
            check = IndexCheck(broker_id, state.topic, state.partition, [], kind=kind)
            async with limit:
                try:
                    await self._verify_index(broker_id, state, kind, check.faults)
                except FlyqError as error:
                    return msgspec.structs.replace(check, error=error)
            return check

        return list(await asyncio.gather(*(verify_index(*target) for target in targets)))

    async def rebuild_indexes(
        self, states: Sequence[c.PartitionDescription], kinds: Sequence[str] = ()
    ) -> list[IndexRebuild]:
        """Start rebuilding every replica's indexes in the background. `describe_indexes` shows the progress.

        Args:
            states: Partitions, as returned by `describe_partitions`.
            kinds: Indexes to include: secondary index fields, or `"offset,time"` for the offset and time indexes.
                Empty means all.

        Returns:
            The work scheduled, or the error, for each replica.
        """
        names = {(state.topic_id, state.partition): state.topic for state in states}

        async def query(refs: list[PartitionRef], connection: Connection) -> list[i.RebuildResult]:
            request = i.RebuildIndexesRequest(refs, list(kinds))
            response = await self._executor.send(connection, apis.REBUILD_INDEXES, request)
            return response.partitions

        rebuilds: list[IndexRebuild] = []
        for broker_id, refs in _by_broker(states):
            results = (await self._executor.ask_brokers(functools.partial(query, refs), [broker_id]))[broker_id]
            if isinstance(results, FlyqError):
                rebuilds += [
                    IndexRebuild(broker_id, names[r.topic_id, r.partition], r.partition, 0, results) for r in refs
                ]
                continue
            for result in results:
                error = error_from_code(result.error, result.message, result.details) if result.error else None
                name = names[result.topic_id, result.partition]
                rebuilds.append(
                    IndexRebuild(broker_id, name, result.partition, result.segments, error, result.secondary)
                )
        return rebuilds

    async def _verify_index(
        self, broker_id: int, state: c.PartitionDescription, kind: str, faults: list[i.IndexGap]
    ) -> None:
        offset = 0
        while offset >= 0:
            connection = await self._cluster.connection(broker_id)
            request = i.VerifyIndexesRequest(state.topic_id, state.partition, offset, VERIFY_BYTES, kind)
            response, _ = await self._cluster.request(
                connection, apis.VERIFY_INDEXES, request, i.VerifyIndexesResponse, timeout=VERIFY_SECONDS
            )
            faults += response.faults
            offset = response.next_offset


def _by_broker(states: Iterable[c.PartitionDescription]) -> list[tuple[int, list[PartitionRef]]]:
    """Group replicas by broker, in chunks that fit into one request."""
    refs: dict[int, list[PartitionRef]] = {}
    for state in states:
        for broker in state.replicas:
            refs.setdefault(broker, []).append(PartitionRef(state.topic_id, state.partition))
    return [
        (broker, broker_refs[start : start + MAX_PARTITIONS_PER_REQUEST])
        for broker, broker_refs in sorted(refs.items())
        for start in range(0, len(broker_refs), MAX_PARTITIONS_PER_REQUEST)
    ]
