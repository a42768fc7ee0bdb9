"""On a fatal disk error, mark replicas with unflushed data so that recovery does not trust them (S3).

After a failed flush, the page cache may hold records that never reach the disk, even if a later flush succeeds. A
process restarted without a reboot would count those records as flushed and join the ISR. Each such replica is marked
lossy, which means that it may have lost records. Unless it is the partition's only replica, it is also marked damaged,
so that its log is set aside and replicated again.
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
    """The methods of `storage.manager.LogManager` that record these marks on disk."""

    def mark_lossy(self, partitions: Iterable[PartitionId]) -> None: ...
    def mark_damaged(self, partitions: Iterable[PartitionId]) -> None: ...


def mark_untrusted_replicas(
    logs: Mapping[PartitionId, Log], replicas: Mapping[PartitionId, Replica], markers: Markers
) -> None:
    """Mark the replicas that have unflushed data. Runs in a worker thread; a failure to mark is only logged."""
    unflushed = [partition for partition, log in logs.items() if log.flushed_offset < log.log_end_offset]
    unreplicated = {partition for partition, replica in replicas.items() if len(replica.state.replicas) == 1}
    _write_markers(unflushed, unreplicated, markers)


def mark_all_untrusted(owned: Iterable[PartitionId], image: MetadataImage, markers: Markers) -> None:
    """Mark every replica as untrusted, because the flush that runs at startup after a crash has failed.

    `owned` lists the partitions that have a replica on this broker. The startup flush covers all their logs before any
    log is open, so it is not known which logs had unflushed data.
    """
    states = {partition: image.partition(partition) for partition in owned}
    _write_markers(
        states, {p for p, state in states.items() if state is not None and len(state.replicas) == 1}, markers
    )


def _write_markers(untrusted: Collection[PartitionId], unreplicated: Container[PartitionId], markers: Markers) -> None:
    try:
        markers.mark_damaged([partition for partition in untrusted if partition not in unreplicated])
        markers.mark_lossy(untrusted)
    except EngineError as error:
        _log.error("cannot mark replicas with unflushed data after the disk failure: %s", error.message)


def flush_all(logs: Iterable[Log]) -> StorageFailed | None:
    """Flush all logs for a clean shutdown and return the first failure, if any.

    Runs in a worker thread before any log is closed, so that replicas can still be marked if a flush fails.
    """
    failure = None
    for log in logs:
        try:
            if not log.closed and log.flushed_offset < log.log_end_offset:
                log.mark_flushed(log.sync())
        except StorageFailed as error:
            failure = failure or error
    return failure
