"""Consumer lag in records and seconds."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import first_error
from flyq.client.consumer.offset_lag import OffsetLag, standings
from flyq.host.clock import SystemClock
from flyq.model.ids import TopicPartition

LAG_TIMEOUT = 30.0


class Lag(msgspec.Struct, frozen=True):
    """The consumer lag of one partition.

    Attributes:
        records: The number of unread offsets. A compacted log may hold fewer records.
        seconds: The age of the next unread record: 0 at the end of the log, None if the record cannot be read.
        position: The offset of the next record to read.
        end: The high watermark.
    """

    records: int
    seconds: float | None
    position: int
    end: int


async def lag_of(cluster: Cluster, positions: Mapping[TopicPartition, int]) -> dict[TopicPartition, Lag]:
    """The lag of a reader that stands there. A position that is gone from the log counts as the log's start. Raises
    what hinders asking."""
    found = await standings(cluster, positions, timeout=LAG_TIMEOUT)
    first_error(found)
    now = SystemClock().wall_ms()
    return {tp: _lag(standing, positions[tp], now) for tp, standing in found.items() if isinstance(standing, OffsetLag)}


def _lag(standing: OffsetLag, position: int, now_ms: int) -> Lag:
    seconds = 0.0 if not standing.lag else None
    if standing.lag and standing.waiting_ms is not None:
        seconds = max(0, now_ms - standing.waiting_ms) / 1000
    return Lag(standing.lag, seconds, position, standing.end)
