"""offset_commit (22), offset_fetch (23): committed offsets, on any broker (O1, O2)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import cast

from flyq.broker.cluster.proposer import Proposer
from flyq.broker.native.handlers.groups import GroupsDoor
from flyq.broker.services.interfaces import Services
from flyq.groups.commits import Done
from flyq.metadata.commands.group_commands import Commit, CommittedOffset
from flyq.metadata.image.group_image import NO_OFFSETS, START_OFFSETS_LEVEL, OffsetEntry, PartitionKey
from flyq.model.ids import START_MEMBER
from flyq.model.messages.offset import (
    CommittedPartition,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetCommitResult,
    OffsetFetchRequest,
    OffsetFetchResponse,
)
from flyq.protocol.codec import error_fields
from flyq.protocol.request import Reply, Request


class OffsetCommitHandler:
    """A future: commits of many share a command of consensus."""

    def __init__(self, services: Services, door: GroupsDoor) -> None:
        self._services = services
        self._door = door
        self._proposer = Proposer(services)

    def __call__(self, request: Request) -> Awaitable[Reply]:
        """One result a partition. Raises what concerns all: `OutcomeUnknown` (retry with the same epoch and seq),
        `BrokerBusy`, `InvalidRequest`, `NotAvailable`."""
        message = cast(OffsetCommitRequest, request.message)
        if self._services.image().groups is None or message.member == START_MEMBER:
            return self._first(message)
        return self._commit(message)

    async def _first(self, message: OffsetCommitRequest) -> Reply:
        group = (await self._door.groups()).group(message.group)
        if message.member == START_MEMBER and group is not None and len(group.members):
            deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
            await self._proposer.raise_level(START_OFFSETS_LEVEL, deadline)
        return await self._commit(message)

    def _commit(self, message: OffsetCommitRequest) -> asyncio.Future[Reply]:
        offsets = [
            CommittedOffset(p.topic_id, p.partition, p.offset, p.leader_epoch, p.metadata, p.previous)
            for p in message.partitions
        ]
        commit = Commit(message.group, message.member, message.epoch, message.seq, self._services.wall_ms(), offsets)
        return self._door.shell.commit(commit, partial(_answer, message), message.timeout_ms / 1000)


def _answer(message: OffsetCommitRequest, done: Done) -> Reply:
    results = []
    for partition, outcome in zip(message.partitions, done.outcomes, strict=True):
        fields = error_fields(outcome.error) if outcome.error is not None else {}
        results.append(
            OffsetCommitResult(
                topic_id=partition.topic_id, partition=partition.partition, index=outcome.entry_index, **fields
            )
        )
    return Reply(OffsetCommitResponse(results))


class OffsetFetchHandler:
    """A coroutine: it goes behind a barrier (O2)."""

    def __init__(self, services: Services, door: GroupsDoor) -> None:
        self._services = services
        self._door = door

    async def __call__(self, request: Request) -> Reply:
        """In the order asked for. Raises `NotAvailable`."""
        message = cast(OffsetFetchRequest, request.message)
        deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
        await self._services.within(deadline).barrier()
        groups = self._services.image().groups
        group = groups.group(message.group) if groups is not None else None
        offsets = group.offsets if group is not None else NO_OFFSETS
        keys: list[PartitionKey]
        if message.partitions is None:
            keys = sorted(offsets)
        else:
            keys = [(p.topic_id, p.partition) for p in message.partitions]
        return Reply(OffsetFetchResponse([committed(key, offsets.get(key)) for key in keys]))


def committed(key: PartitionKey, entry: OffsetEntry | None) -> CommittedPartition:
    """What is committed for a partition, in the words of the protocol."""
    found = CommittedPartition(topic_id=key[0], partition=key[1])
    if entry is not None:
        found.offset, found.leader_epoch, found.metadata = entry.offset, entry.leader_epoch, entry.metadata
        found.time_ms, found.index = entry.time_ms, entry.index
        found.initial = entry.member == START_MEMBER
    return found
