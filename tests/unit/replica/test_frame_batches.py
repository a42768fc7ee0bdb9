"""A frame holds a bounded number of batches, however small they are."""

from __future__ import annotations

from flyq.model.limits import MAX_READ_BATCHES
from flyq.records.markers import marker_batch
from flyq.replica.core.links import Link
from flyq.replica.core.messages import PartitionPush


def test_pushes_of_small_batches_are_spread_over_frames() -> None:
    data = bytes(marker_batch(1, 0, commit=True, index=1, now_ms=0)) * MAX_READ_BATCHES
    frames = Link(1, 1, 0.0).frames([PartitionPush(*[0] * 11, data=data)] * 5, [], 1.0)
    assert [len(frame.pushes) for frame in frames] == [2, 2, 1]
