"""Start offsets: what `auto_offset_reset="latest"` meant when a group subscribed.

They are stored with the group's committed offsets, so a consumer that dies before its first commit is continued from
the same place. The first writer wins, and the first commit replaces them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_offsets
from flyq.client.consumer.fetch_state import FetchState
from flyq.client.consumer.partition_state import POLICY, Reset
from flyq.client.group.assignment import AssignedPartition
from flyq.client.group.member import PartitionKey
from flyq.client.group.offsets import as_offset, fetch_committed, send_commit
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, OffsetConflict
from flyq.model.ids import START_MEMBER, TopicPartition
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST
from flyq.model.messages.offset import CommittedPartition, OffsetCommitPartition, OffsetCommitRequest


async def store_log_ends(
    cluster: Cluster, group: bytes, topic_ids: Mapping[TopicPartition, int]
) -> dict[PartitionKey, Reset]:
    """Store the current end as the start offset of each partition that has no offset in the group.

    An unavailable partition must not keep the others from being consumed, so failures are left to the consumer that
    is assigned the partition. Return a lookup by the current time for each partition whose end is unknown.
    """
    timeout = cluster.settings.request_timeout_ms / 4000  # three steps, and time is left to join
    keys = {tp: (topic_id, tp.partition) for tp, topic_id in topic_ids.items()}
    unknown = set(keys.values())
    with suppress(FlyqError):
        stored = await fetch_committed(cluster, group, keys.values(), timeout=timeout)
        missing = {tp: AT_LATEST for tp, key in keys.items() if stored[key].offset < 0}
        ends = await list_offsets(cluster, missing, timeout=timeout)
        offsets = {keys[tp]: end.offset for tp, end in ends.items() if not isinstance(end, FlyqError)}
        unknown = {keys[tp] for tp in missing} - offsets.keys()
        await store(cluster, group, offsets, timeout)
    return dict.fromkeys(unknown, Reset(SystemClock().wall_ms()))


async def store(cluster: Cluster, group: bytes, offsets: Mapping[PartitionKey, int], timeout: float) -> bool:
    """Store start offsets within `timeout` seconds. Return whether every partition has an offset now."""
    deadline = asyncio.get_running_loop().time() + timeout
    parts = [OffsetCommitPartition(*key, offset, previous=0) for key, offset in offsets.items()]
    stored = True
    for at in range(0, len(parts), MAX_COMMIT_ENTRIES):
        request = OffsetCommitRequest(group, START_MEMBER, 0, 1, parts[at : at + MAX_COMMIT_ENTRIES])
        results = (await send_commit(cluster, request, deadline)).values()
        stored &= all(isinstance(result, OffsetConflict) for result in results if isinstance(result, FlyqError))
    return stored


def set_position(
    fetch: FetchState, holding: AssignedPartition, entry: CommittedPartition, fallback: Reset | None
) -> None:
    """Move a newly assigned partition to the group's committed offset or start offset, or else to `fallback`."""
    state = holding.state
    assert state is not None
    holding.begin_at(None if entry.initial else as_offset(entry), entry.index)
    if entry.initial and (entry.offset == 0 or state.reset == POLICY["earliest"]):
        fetch.look_up(state, Reset(AT_EARLIEST))  # retention may have removed offset 0
    elif entry.offset >= 0:
        fetch.move(state, entry.offset)
    elif fallback is not None:
        fetch.look_up(state, fallback)
