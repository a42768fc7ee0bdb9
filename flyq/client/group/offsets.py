"""Committed offsets over the wire: reading them behind a barrier (O2), committing them so that a retry changes nothing
(O1). Any broker answers both."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.commit_checks import checked_offset
from flyq.client.group.member import PartitionKey
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import (
    FlyqError,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownTopicId,
    UsageError,
    error_from_code,
)
from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_OFFSET_METADATA
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.offset import (
    CommittedPartition,
    OffsetCommitPartition,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetCommitResult,
    OffsetFetchRequest,
    OffsetFetchResponse,
)
from flyq.protocol import apis

RETRY_SECONDS = 1.0
"""A commit without an answer is sent again after that, with the same epoch and seq (O1); after that ever later."""


async def fetch_committed(
    cluster: Cluster, group: bytes, keys: Iterable[PartitionKey] | None, *, timeout: float | None = None
) -> dict[PartitionKey, CommittedPartition]:
    """What the group has committed for these partitions (None = for all), as it is after the call began. Raises the
    last error when no broker answers in time."""
    found: dict[PartitionKey, CommittedPartition] = {}
    refs = None if keys is None else [PartitionRef(*key) for key in keys]
    if refs == []:
        return found
    parts = [None] if refs is None else [refs[at : at + MAX_COMMIT_ENTRIES] for at in range(0, len(refs), 5000)]
    seconds = cluster.settings.request_timeout_ms / 1000 if timeout is None else timeout
    for part in parts:
        request = OffsetFetchRequest(group, part, max(1, round(seconds * 1000)))

        async def attempt(request: OffsetFetchRequest = request) -> OffsetFetchResponse:
            return await cluster.ask_any(apis.OFFSET_FETCH, request, OffsetFetchResponse)

        answer: OffsetFetchResponse = await cluster.retrying(attempt, timeout=seconds)
        for entry in answer.partitions:
            if entry.error:
                raise error_from_code(entry.error, entry.message, entry.details)
            found[entry.topic_id, entry.partition] = entry
    return found


def as_offset(entry: CommittedPartition | None) -> OffsetAndMetadata | None:
    """For users."""
    if entry is None or entry.offset < 0:
        return None
    return OffsetAndMetadata(entry.offset, entry.metadata.decode("utf-8", "surrogateescape"), entry.leader_epoch)


def as_partition(key: PartitionKey, offset: OffsetAndMetadata, previous: int | None) -> OffsetCommitPartition:
    """For the wire. Raises `UsageError`."""
    offset = checked_offset(offset)
    text = offset.metadata.encode("utf-8", "surrogateescape")
    if len(text) > MAX_OFFSET_METADATA:
        raise UsageError(f"the metadata of an offset has at most {MAX_OFFSET_METADATA} bytes, not {len(text)}")
    return OffsetCommitPartition(*key, offset.offset, offset.leader_epoch, text, previous)


async def send_commit(
    cluster: Cluster, request: OffsetCommitRequest, deadline: float
) -> dict[PartitionKey, OffsetCommitResult | FlyqError]:
    """One commit, repeated as it is until it is answered or the deadline (the loop's time) is over. What each partition
    met; `RequestTimedOut` where nobody knows whether it was done."""
    loop = asyncio.get_running_loop()
    outcome: dict[PartitionKey, OffsetCommitResult | FlyqError] = {}
    left, tries = {(p.topic_id, p.partition): p for p in request.partitions}, 0
    last: FlyqError = RequestTimedOut("no broker has confirmed the commit in time; it may be done")
    while left:
        tries += 1
        again = OffsetCommitRequest(request.group, request.member, request.epoch, request.seq, list(left.values()))
        try:
            async with asyncio.timeout_at(min(deadline, loop.time() + RETRY_SECONDS * 2 ** min(tries - 1, 3))):
                answer = await cluster.ask_any(apis.OFFSET_COMMIT, again, OffsetCommitResponse)
        except TimeoutError:
            answer = OffsetCommitResponse()
        except FlyqError as error:
            last = error
            if not error.retriable and not isinstance(error, OutcomeUnknown):
                return outcome | dict.fromkeys(left, error)
            answer = OffsetCommitResponse()
        for result in answer.partitions:
            key = (result.topic_id, result.partition)
            refusal = error_from_code(result.error, result.message, result.details) if result.error else None
            if refusal is None or not refusal.retriable or isinstance(refusal, UnknownTopicId):
                outcome[key] = result if refusal is None else refusal
                left.pop(key, None)
            else:
                last = refusal
        pause = min(RETRY_SECONDS, cluster.backoff.delay(tries))
        if left and loop.time() + pause >= deadline:
            return outcome | dict.fromkeys(left, last)
        if left:
            await asyncio.sleep(pause)
    return outcome
