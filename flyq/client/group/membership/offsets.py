"""Fetches, validates and stores a group's offsets, through any broker.

A fetch sees every commit acknowledged before it (O2). Commits are idempotent (O1): each carries the member's epoch and
a sequence number (`seq`), which a retry repeats. Brokers do not check that a committed offset is within the log, so the
client does.

A *start offset* records the end of a partition at the time when the group subscribed with
`auto_offset_reset="latest"`, so that a crash before the first commit skips nothing. Only the first start offset written
is kept, and the first commit replaces it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_offsets, list_positions, raise_first_error
from flyq.client.consumer.fetch_state import RESET_POLICIES, FetchState, Reset
from flyq.client.events import Notifier
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.member import PartitionKey
from flyq.client.records import OffsetAndMetadata
from flyq.host.clock import SystemClock
from flyq.model.errors import (
    CommitFailed,
    FlyqError,
    OffsetConflict,
    OffsetOutOfRange,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownTopicId,
    UsageError,
    error_from_code,
)
from flyq.model.ids import START_MEMBER, TopicPartition
from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_OFFSET_METADATA
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST, MetadataRequest, MetadataResponse, PartitionRef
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
from flyq.records.scalars import plain_int

RETRY_SECONDS = 1.0
"""The initial timeout after which a commit is resent with the same epoch and seq (O1). It doubles up to three times."""

_OFFSET_LIMIT = 2**62
"""The exclusive upper bound of committed offsets. No log comes near it, so a higher offset is a caller's mistake."""


async def fetch_committed(
    cluster: Cluster,
    group: bytes,
    keys: Iterable[PartitionKey] | None,
    *,
    timeout: float | None = None,
    to_consume: bool = False,
) -> dict[PartitionKey, CommittedPartition]:
    """Fetch the group's offsets for these partitions, or for all if `keys` is None.

    The result includes every commit acknowledged before the call. Raises the last error if no broker responds in time.
    `to_consume` is as in `OffsetFetchRequest`.
    """
    found: dict[PartitionKey, CommittedPartition] = {}
    refs = None if keys is None else [PartitionRef(*key) for key in keys]
    if refs == []:
        return found
    step = MAX_COMMIT_ENTRIES
    parts = [None] if refs is None else [refs[start : start + step] for start in range(0, len(refs), step)]
    seconds = cluster.settings.request_timeout_ms / 1000 if timeout is None else timeout
    for part in parts:
        request = OffsetFetchRequest(group, part, max(1, round(seconds * 1000)), to_consume)

        async def attempt(request: OffsetFetchRequest = request) -> OffsetFetchResponse:
            return await cluster.request_any_broker(apis.OFFSET_FETCH, request, OffsetFetchResponse)

        response: OffsetFetchResponse = await cluster.retrying(attempt, timeout=seconds)
        for entry in response.partitions:
            if entry.error:
                raise error_from_code(entry.error, entry.message, entry.details)
            found[entry.topic_id, entry.partition] = entry
    return found


def as_offset(entry: CommittedPartition | None) -> OffsetAndMetadata | None:
    if entry is None or entry.offset < 0:
        return None
    return OffsetAndMetadata(entry.offset, entry.metadata.decode("utf-8", "surrogateescape"), entry.leader_epoch)


def as_commit_partition(key: PartitionKey, offset: OffsetAndMetadata, previous: int | None) -> OffsetCommitPartition:
    offset = checked_offset(offset)
    text = offset.metadata.encode("utf-8", "surrogateescape")
    if len(text) > MAX_OFFSET_METADATA:
        raise UsageError(f"offset metadata must be at most {MAX_OFFSET_METADATA} bytes, not {len(text)}")
    return OffsetCommitPartition(*key, offset.offset, offset.leader_epoch, text, previous)


async def send_commit(
    cluster: Cluster, request: OffsetCommitRequest, deadline: float
) -> dict[PartitionKey, OffsetCommitResult | FlyqError]:
    """Send a commit, retrying with the same epoch and seq until `deadline` (event loop time).

    Returns each partition's result or error. With `RequestTimedOut`, the commit may have been applied.
    """
    loop = asyncio.get_running_loop()
    outcome: dict[PartitionKey, OffsetCommitResult | FlyqError] = {}
    remaining, attempts = {(p.topic_id, p.partition): p for p in request.partitions}, 0
    last_error: FlyqError | None = None
    while remaining:
        attempts += 1
        pending_request = OffsetCommitRequest(
            request.group, request.member, request.epoch, request.seq, list(remaining.values())
        )
        try:
            async with asyncio.timeout_at(min(deadline, loop.time() + RETRY_SECONDS * 2 ** min(attempts - 1, 3))):
                response = await cluster.request_any_broker(apis.OFFSET_COMMIT, pending_request, OffsetCommitResponse)
        except TimeoutError:
            response = OffsetCommitResponse()
        except FlyqError as error:
            last_error = error
            if not error.retriable and not isinstance(error, OutcomeUnknown):
                return outcome | dict.fromkeys(remaining, error)
            response = OffsetCommitResponse()
        for result in response.partitions:
            key = (result.topic_id, result.partition)
            partition_error = error_from_code(result.error, result.message, result.details) if result.error else None
            if partition_error is None or not partition_error.retriable or isinstance(partition_error, UnknownTopicId):
                outcome[key] = result if partition_error is None else partition_error
                remaining.pop(key, None)
            else:
                last_error = partition_error
        pause = min(RETRY_SECONDS, cluster.backoff.delay(attempts))
        if remaining and loop.time() + pause >= deadline:
            timed_out = RequestTimedOut(cluster.explain("the offset commit timed out; it may have been applied"))
            return outcome | dict.fromkeys(remaining, last_error or timed_out)
        if remaining:
            await asyncio.sleep(pause)
    return outcome


def checked_offset(offset: object) -> OffsetAndMetadata:
    found = OffsetAndMetadata(number) if type(number := plain_int(offset)) is int else offset
    if not isinstance(found, OffsetAndMetadata):
        raise UsageError(f"offset must be an integer or an OffsetAndMetadata, not {offset!r}")
    if type(found.offset) is not int:
        found = OffsetAndMetadata(plain_int(found.offset), found.metadata, found.leader_epoch)
    if type(found.offset) is not int or not 0 <= found.offset < _OFFSET_LIMIT:
        raise UsageError(f"offset must be a non-negative integer below 2^62, not {found.offset!r}")
    if not isinstance(found.metadata, str):
        raise UsageError(f"offset metadata must be a string, not {type(found.metadata).__name__}")
    return found


def offsets_to_verify(offsets: Mapping[AssignedPartition, OffsetAndMetadata]) -> dict[TopicPartition, int]:
    """Return the offsets to check with the leader: those past both the position and the known high watermark."""
    return {
        owned.tp: offset.offset
        for owned, offset in offsets.items()
        if owned.tp is not None
        and (owned.state is None or offset.offset > max(owned.state.position, owned.state.high_watermark))
    }


def check_not_past_end(offsets: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]) -> None:
    """Raise `OffsetOutOfRange`, with details `offset` and `end`, if an offset is past the end of its partition."""
    for tp, offset in offsets.items():
        if offset > ends[tp]:
            raise OffsetOutOfRange(
                f"{tp}: offset {offset} cannot be committed: the partition ends at {ends[tp]}",
                {"offset": offset, "end": ends[tp]},
            )


def raise_if_lost(partitions: Collection[TopicPartition]) -> None:
    """Raise `CommitFailed` for these partitions, if any, which are no longer assigned to the consumer."""
    if partitions:
        raise CommitFailed(
            f"{', '.join(map(str, partitions))} cannot be committed: no longer assigned to this consumer. Uncommitted "
            "records will be redelivered. Check whether processing exceeded max_poll_interval_ms."
        )


def _step_seconds(cluster: Cluster) -> float:
    """The timeout of each step in storing start offsets. A step that fails must leave time for joining the group."""
    return cluster.settings.request_timeout_ms / 4000


async def refresh_after_barrier(cluster: Cluster, group: bytes, topics: Collection[str], deadline: float) -> None:
    """Refresh the metadata of `topics`, including every change before the call.

    Retries until `deadline` (event loop time), because joining needs a barrier too, and then raises the last error.
    """
    loop, timeout = asyncio.get_running_loop(), _step_seconds(cluster)
    # On every release, a broker catches up with the Raft log before it responds to an offset fetch (O2).
    barrier = OffsetFetchRequest(group, [], max(1, round(timeout * 1000)))

    async def refresh() -> None:
        current: list[int] = []
        await cluster.request_any_broker(
            apis.OFFSET_FETCH, barrier, OffsetFetchResponse, accept=lambda broker, _: current.append(broker)
        )
        connection = await cluster.connection(current[0])
        response, _ = await cluster.request(connection, apis.METADATA, MetadataRequest([]), MetadataResponse)
        cluster.cache.apply(response)  # the cache now rejects older metadata (C1)
        await cluster.refresh(topics, avoid=cluster.cache.brokers.keys() - current)

    async def attempt() -> None:
        try:
            async with asyncio.timeout_at(min(deadline, loop.time() + timeout)):
                await refresh()
        except TimeoutError:
            raise RequestTimedOut(cluster.explain("no broker returned current metadata in time")) from None

    await cluster.retrying(attempt, timeout=deadline - loop.time())


async def store_ends_as_start_offsets(
    cluster: Cluster, group: bytes, topic_ids: Mapping[TopicPartition, int], read_uncommitted: bool = False
) -> tuple[dict[PartitionKey, Reset | int], FlyqError | None]:
    """Store the current end as the start offset of each partition that has no offset in the group.

    Errors are not raised, because an unavailable partition must not keep the others from being consumed. The consumer
    that is assigned the partition tries again. Returns a fallback start position for each partition that may still
    have no offset, and one of the errors. A fallback is the partition's end or, if that is unknown, a `Reset` that
    looks up the offset for the current time.
    """
    timeout = _step_seconds(cluster)
    keys = {tp: (topic_id, tp.partition) for tp, topic_id in topic_ids.items()}
    unknown = set(keys.values())
    unstored: dict[PartitionKey, int] = {}
    # `to_consume` saves waiting for the end of a standby topic, but its error would also affect other topics.
    is_one_topic = len(set(topic_ids.values())) == 1
    try:
        stored = await fetch_committed(cluster, group, keys.values(), timeout=timeout, to_consume=is_one_topic)
        missing = {tp: AT_LATEST for tp, key in keys.items() if stored[key].offset < 0}
        ends = await list_offsets(cluster, missing, timeout=timeout, read_uncommitted=read_uncommitted)
        offsets = {keys[tp]: end.offset for tp, end in ends.items() if not isinstance(end, FlyqError)}
        unknown = {keys[tp] for tp in missing} - offsets.keys()
        if cause := await store_start_offsets(cluster, group, offsets, timeout):
            unstored = offsets
        else:
            cause = next((end for end in ends.values() if isinstance(end, FlyqError)), None)
    except FlyqError as error:
        cause = error
    return {**dict.fromkeys(unknown, Reset(SystemClock().wall_ms())), **unstored}, cause


async def store_fallback_starts(
    cluster: Cluster,
    group: bytes,
    keys: Mapping[TopicPartition, PartitionKey],
    fallbacks: Mapping[PartitionKey, Reset | int],
    read_uncommitted: bool,
) -> None:
    """Store the `fallbacks` of the partitions in `keys` that still have no offset. Raises `FlyqError`."""
    stored = await fetch_committed(cluster, group, keys.values())
    starts = {tp: fallbacks[key] for tp, key in keys.items() if stored[key].offset < 0}
    offsets = {keys[tp]: start for tp, start in starts.items() if isinstance(start, int)}
    times = {tp: start.at for tp, start in starts.items() if isinstance(start, Reset)}
    results = await list_positions(cluster, times, timeout=_step_seconds(cluster), read_uncommitted=read_uncommitted)
    offsets |= {keys[tp]: found.offset for tp, found in results.items() if not isinstance(found, FlyqError)}
    if error := await store_start_offsets(cluster, group, offsets, _step_seconds(cluster)):
        raise error
    raise_first_error(results)


async def store_start_offsets(
    cluster: Cluster, group: bytes, offsets: Mapping[PartitionKey, int], timeout: float
) -> FlyqError | None:
    """Store start offsets within `timeout` seconds. Return an error, unless every partition has an offset now."""
    deadline = asyncio.get_running_loop().time() + timeout
    # `previous=0` stores an offset only if the partition has none. Otherwise, the result is `OffsetConflict`.
    parts = [OffsetCommitPartition(*key, offset, previous=0) for key, offset in offsets.items()]
    error = None
    for start in range(0, len(parts), MAX_COMMIT_ENTRIES):
        # The reserved member id `START_MEMBER` marks these offsets as start offsets. Epoch 0 marks a commit by a
        # non-member, and 1 is the sequence number.
        request = OffsetCommitRequest(group, START_MEMBER, 0, 1, parts[start : start + MAX_COMMIT_ENTRIES])
        for result in (await send_commit(cluster, request, deadline)).values():
            if isinstance(result, FlyqError) and not isinstance(result, OffsetConflict):
                error = result
    return error


def set_position(
    fetch: FetchState,
    owned: AssignedPartition,
    entry: CommittedPartition,
    fallback: Reset | int | None,
    events: Notifier,
) -> None:
    """Move a newly assigned partition to the group's committed offset or start offset, or else to `fallback`."""
    state = owned.state
    assert state is not None
    # `entry.initial` means that the entry is a start offset, not a commit. `entry.index` is its Raft index.
    owned.start_from_committed(None if entry.initial else as_offset(entry), entry.index)
    if entry.initial and (entry.offset == 0 or state.reset == RESET_POLICIES["earliest"]):
        # Look up the earliest offset instead of moving to offset 0, which retention may have removed.
        fetch.look_up(state, Reset(AT_EARLIEST))
    elif entry.offset >= 0:
        fetch.move(state, entry.offset)
        state.position_epoch = entry.position_epoch
        if entry.rewound:
            message = f"{state.tp}: the log was truncated below the committed offset; resuming at offset {entry.offset}"
            events.emit("log_truncated", message, offset=entry.offset, **state.event_fields())
    elif isinstance(fallback, int):
        fetch.move(state, fallback)
    elif fallback is not None:
        fetch.look_up(state, fallback)
