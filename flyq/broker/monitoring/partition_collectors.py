"""Collect log, follower, index and compaction metrics at scrape time. Slow or locking reads run in a worker thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from flyq.broker.monitoring.series import Series
from flyq.model.limits import MIB
from flyq.replica.maintenance.secondary import SecondaryIndexes
from flyq.replica.manager import PartitionManager
from flyq.replica.partition import Partition
from flyq.storage.compaction.backlog import CompactionBacklog
from flyq.telemetry.exposition import Snapshot

OFFSET_INDEX = "offset"
"""The label value for a log's offset and time indexes. A secondary index is labelled with the field it indexes."""
READ_SECONDS = 2.0
"""How long a scrape waits for the disk before it reports the previous dirty ratios."""
CACHE_SECONDS = 1.0
"""How long the results of `prepare` are reused."""

_LOG_METRICS = (
    "flyq_partition_log_start_offset",
    "flyq_partition_high_watermark",
    "flyq_partition_log_end_offset",
    "flyq_partition_log_size_bytes",
    "flyq_partition_segments",
    "flyq_partition_is_leader",
)
_FOLLOWER_METRICS = ("flyq_follower_lag_records", "flyq_follower_lag_seconds")
_INDEX_METRICS = (
    "flyq_index_density",
    "flyq_index_record_density",
    "flyq_index_size_bytes",
    "flyq_index_gaps",
    "flyq_index_segments_to_build",
    "flyq_index_stale_bytes",
    "flyq_index_stale_records",
    "flyq_index_staleness_seconds",
    "flyq_index_last_build_timestamp_seconds",
)


class PartitionCollector:
    """Collects partition metrics: call `prepare`, then `snapshots`. `by_topic` merges each topic's partitions."""

    def __init__(
        self,
        partitions: PartitionManager,
        secondary: SecondaryIndexes,
        wall_ms: Callable[[], int],
        *,
        by_topic: bool = False,
    ) -> None:
        self._partitions = partitions
        self._indexes = secondary
        self._wall_ms = wall_ms
        self._by_topic = by_topic
        self._loop = asyncio.get_running_loop()
        self._fresh_until = 0.0
        self._dirty_ratios: list[tuple[tuple[str, ...], float]] = []

    # -- in a worker --------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Read the dirty ratios of compacted logs. A log whose ratio cannot be computed is skipped."""
        if self._loop.time() < self._fresh_until:
            return
        served = list(self._partitions.partitions)
        compacted = [partition for partition in served if partition.config.compacts]
        try:
            async with asyncio.timeout(READ_SECONDS):
                backlogs = await self._partitions.compactor.backlogs(compacted) if compacted else []
        except TimeoutError:
            return
        self._dirty_ratios = [
            (_labels(partition), backlog.ratio)
            for partition, backlog in zip(compacted, backlogs, strict=True)
            if isinstance(backlog, CompactionBacklog)
        ]
        self._fresh_until = self._loop.time() + CACHE_SECONDS

    # -- at scrape time -----------------------------------------------------------------------------------

    def snapshots(self) -> Iterable[Snapshot | None]:
        """Yield all metrics. The None yielded after each partition is a point where the caller can run other tasks."""
        served = list(self._partitions.partitions)
        yield from self._logs(served)
        yield from self._followers(served)
        yield from self._secondary()
        dirty = Series("flyq_compaction_dirty_ratio", self._by_topic)
        for labels, ratio in self._dirty_ratios:
            dirty.add(labels, ratio)
        yield dirty.snapshot()

    def _logs(self, served: Collection[Partition]) -> Iterator[Snapshot | None]:
        logs = [Series(name, self._by_topic) for name in _LOG_METRICS]
        indexes = [Series(name, self._by_topic) for name in _INDEX_METRICS]
        unstable = Series("flyq_partition_unstable_records", self._by_topic)
        retained = Series("flyq_topic_retained_offsets", by_topic=True)
        now_ms = self._wall_ms()
        for partition in served:
            labels, totals, state = _labels(partition), partition.log.totals(), partition.index_state()
            log_values: tuple[float, ...] = (
                partition.log_start_offset,
                partition.high_watermark,
                partition.log_end_offset,
                totals.size,
                totals.segments,
                int(partition.leads),
            )
            index_values: tuple[float, ...] = (
                totals.index_entries * MIB / totals.size if totals.size else 0.0,
                totals.index_entries * 1000 / totals.records if totals.records else 0.0,
                totals.index_bytes,
                len(state.gaps),
                state.to_build,
                state.stale_bytes,
                state.stale_records,
                state.stale_ms(now_ms) / 1000,
                max(0, state.built_ms) / 1000,
            )
            _add(logs, labels, log_values)
            if partition.leads:
                retained.add((partition.topic,), partition.high_watermark - partition.log_start_offset)
            if partition.leads and (records := partition.high_watermark - partition.last_stable_offset) > 0:
                unstable.add(labels, records)
            _add(indexes, (*labels, OFFSET_INDEX), index_values)
            yield None
        for metric in (*logs, *indexes, unstable, retained):
            yield metric.snapshot()

    def _followers(self, served: Collection[Partition]) -> Iterator[Snapshot | None]:
        records, seconds = (Series(name, self._by_topic) for name in _FOLLOWER_METRICS)
        remaining = 0
        for partition in served:
            follower_lags = partition.follower_lag()
            if not follower_lags:
                continue
            labels, offset_range = _labels(partition), partition.log_end_offset - partition.log.log_start_offset
            # The keys are the replicas that a reassignment is adding and that are not yet in the ISR.
            new_replicas = partition.new_replica_problems()
            for follower, (_, lag, lag_seconds) in follower_lags.items():
                # A new replica must not trigger lag alerts, so its lag is reported as bytes left to copy instead.
                # A follower that has not responded in this leader epoch has a negative lag, and is treated as lacking
                # the whole log.
                if follower in new_replicas:
                    remaining += partition.log.size_bytes * (lag if lag >= 0 else offset_range) // max(offset_range, 1)
                    continue
                key = (*labels, str(follower))
                records.add(key, lag if lag >= 0 else offset_range)
                seconds.add(key, lag_seconds)
            yield None
        yield records.snapshot()
        yield seconds.snapshot()
        to_copy = Series("flyq_reassignment_remaining_bytes")
        to_copy.add((), remaining)
        yield to_copy.snapshot()

    def _secondary(self) -> Iterator[Snapshot | None]:
        series = [Series(name, self._by_topic) for name in (*_INDEX_METRICS, "flyq_index_unreadable_records")]
        for partition, fields in self._indexes.describe_all():
            size = partition.log.size_bytes
            for field in fields:
                totals = (
                    field.entries * MIB / size if size else 0.0,
                    field.entries * 1000 / field.records if field.records else 0.0,
                    field.size + field.memory,
                    len(field.gaps),
                    field.stale_segments,
                    field.stale_bytes,
                    field.stale_records,
                    field.stale_seconds,
                    field.built_ms / 1000,
                    field.failures,  # flyq_index_unreadable_records
                )
                _add(series, (*_labels(partition), field.field), totals)
            yield None
        for metric in series:
            yield metric.snapshot()


def _add(series: Sequence[Series], labels: tuple[str, ...], totals: Sequence[float]) -> None:
    for metric, number in zip(series, totals, strict=True):
        metric.add(labels, number)


def _labels(partition: Partition) -> tuple[str, ...]:
    return partition.topic, str(partition.id.partition)
