"""Types with range limits for the fields of metadata commands."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC

MAX_ID = 2**62
"""The upper limit for topic ids, Raft indexes, broker incarnations and times.

It exceeds any real value and fits in a signed 64-bit integer.
"""

PartitionNumber: TypeAlias = Annotated[int, Meta(ge=0, lt=MAX_PARTITIONS_PER_TOPIC)]
Epoch: TypeAlias = Annotated[int, Meta(ge=0, le=2**31 - 1)]
TopicId: TypeAlias = Annotated[int, Meta(ge=1, le=MAX_ID)]
PartitionName: TypeAlias = tuple[TopicId, PartitionNumber]
TimeMs: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ID)]
