"""Messages that delete the oldest records of a log."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.core import Message, Millis, PartitionRef, PartitionResult

# -- delete_records (10) ----------------------------------------------------------------------------------


class DeleteRecordsPartition(PartitionRef):
    """Records below `before_offset` go; -1 = all up to the high watermark."""

    before_offset: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1


class DeleteRecordsRequest(Message):
    """Answered when the new log start is durable (L10)."""

    partitions: Annotated[list[DeleteRecordsPartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    timeout_ms: Millis = 30_000


class DeleteRecordsResult(PartitionResult):
    """The log start after it."""

    log_start_offset: int = -1


class DeleteRecordsResponse(Message):
    """One result per partition, in order."""

    partitions: list[DeleteRecordsResult]
