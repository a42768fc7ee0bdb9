"""Messages that delete the oldest records of a log."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.core import Message, Millis, PartitionRef, PartitionResult

# -- delete_records (API key 10) --------------------------------------------------------------------------


class DeleteRecordsPartition(PartitionRef):
    """Deletes the records below `before_offset`. -1 means the high watermark."""

    before_offset: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1


class DeleteRecordsRequest(Message):
    """Advances log start offsets. The broker responds when the new offsets are durable (L10)."""

    partitions: Annotated[list[DeleteRecordsPartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    timeout_ms: Millis = 30_000


class DeleteRecordsResult(PartitionResult):
    """The resulting log start offset."""

    log_start_offset: int = -1


class DeleteRecordsResponse(Message):
    """One result per partition, in the order of the request."""

    partitions: list[DeleteRecordsResult]
