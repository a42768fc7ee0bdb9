"""Restores a share group's entry whose pages of parked records may not fit into one request (Q17)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext, suppress

from msgspec.structs import replace

from flyq.client.bulk.remote import Remote
from flyq.model.errors import OffsetConflict
from flyq.model.limits import MAX_SHARE_STATE_BYTES
from flyq.model.messages import offset as o
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis

_ATTEMPTS = 5


async def restore_parked(remote: Remote, group: bytes, ref: PartitionRef, offset: int, state: o.ShareState) -> None:
    """Store a result of `restored_state`. The entry is incomplete until this returns, so its topic must stay closed."""
    for step in _steps(state):
        for attempts_left in reversed(range(_ATTEMPTS)):
            # Without `expected`, a delayed copy of this request could remove the pages of later ones.
            current, _ = await remote.call(apis.OFFSET_FETCH, o.OffsetFetchRequest(group, [ref]))
            index = current.partitions[0].index
            reset = o.ResetPartition(ref.topic_id, ref.partition, offset, expected=index, share=step)
            with suppress(OffsetConflict) if attempts_left else nullcontext():  # it was applied, and then retried
                await remote.call(apis.RESET_OFFSETS, o.ResetOffsetsRequest(group, [reset], share=True))
                break


def _steps(state: o.ShareState) -> Iterator[o.ShareState]:
    """Yield states that each add pages, and omit the data of the earlier ones. The last adds the runs."""
    stored = tuple(replace(page, data=b"") for page in state.pages)
    start = size = 0
    for position, page in enumerate(state.pages):
        if size + len(page.data) > MAX_SHARE_STATE_BYTES:
            yield o.ShareState(state.next, pages=stored[:start] + state.pages[start:position])
            start, size = position, 0
        size += len(page.data)
    yield o.ShareState(state.next, pages=stored[:start] + state.pages[start:])
    yield replace(state, pages=stored)
