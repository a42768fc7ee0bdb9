"""What a broker says durably before the disk's failure ends it (S3), so that its next life is believed no further than
its disk deserves.

After a failed flush the page cache may show records that will never reach the disk, and a later flush then succeeds
without them. The process that comes next, under the same boot, would read them, count them as flushed, and join the ISR
with them. So a copy with anything unflushed is told as damaged, to be set aside and fetched anew; the only copy of a
partition is told as lossy instead: it is all there is.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Protocol

from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import EngineError, StorageFailed
from flyq.model.ids import PartitionId
from flyq.replica.core.replica import Replica
from flyq.storage.log.log import Log

_log = logging.getLogger("flyq.replica")


class Markers(Protocol):
    """Of `storage.manager.LogManager`."""

    def mark_lossy(self, partitions: Iterable[PartitionId]) -> None: ...
    def mark_damaged(self, partitions: Iterable[PartitionId]) -> None: ...


def mark_untrusted_replicas(
    logs: Mapping[PartitionId, Log], replicas: Mapping[PartitionId, Replica], marks: Markers
) -> None:
    """Worker. Where the disk does not even take that, the broker's own log says it."""
    unflushed = [partition for partition, log in logs.items() if log.flushed_offset < log.log_end_offset]
    alone = {partition for partition, replica in replicas.items() if len(replica.state.replicas) == 1}
    _say(unflushed, alone, marks)


def mark_all_untrusted(owned: Iterable[PartitionId], image: MetadataImage, marks: Markers) -> None:
    """The same when the flush has failed that comes first after a crash: it covers every copy, and none is open yet."""
    states = {partition: image.partition(partition) for partition in owned}
    _say(states, {p for p, state in states.items() if state is not None and len(state.replicas) == 1}, marks)


def _say(doubtful: Collection[PartitionId], alone: Container[PartitionId], marks: Markers) -> None:
    try:
        marks.mark_damaged([partition for partition in doubtful if partition not in alone])
        marks.mark_lossy(doubtful)
    except EngineError as error:
        _log.error("what the failed disk may have lost could not be written down: %s", error.message)


def flush_rest(logs: Iterable[Log]) -> StorageFailed | None:
    """Worker: what a clean stop finds unflushed, while something can still be said of it. The first failure."""
    failure = None
    for log in logs:
        try:
            if not log.closed and log.flushed_offset < log.log_end_offset:
                log.mark_flushed(log.sync())
        except StorageFailed as error:
            failure = failure or error
    return failure
