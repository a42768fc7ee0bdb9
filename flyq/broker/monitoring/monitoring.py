"""Registers the sources of a broker's metrics."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from functools import partial

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.cluster.metadata_watch import COMMIT_RECORDS, TRANSACTION_RECORDS
from flyq.broker.groups.driver import GroupDriver
from flyq.broker.monitoring.collectors import BrokerCollector
from flyq.broker.monitoring.groups.dead_letters import DeadLetterMonitor
from flyq.broker.monitoring.groups.lag import GroupLag
from flyq.broker.monitoring.groups.metrics import GroupMetrics
from flyq.broker.monitoring.groups.missed_records import MissedRecords
from flyq.broker.monitoring.groups.pause_starts import PauseStarts
from flyq.broker.monitoring.groups.usage import RetiredGroupsFile
from flyq.broker.monitoring.health import HealthFacts
from flyq.broker.monitoring.partition_collectors import PartitionCollector
from flyq.broker.monitoring.process_monitor import ProcessMonitor
from flyq.broker.monitoring.transactions import transaction_snapshots
from flyq.broker.services.context import LogContext
from flyq.broker.telemetry import BrokerMetrics
from flyq.broker.transactions.activity import TransactionActivity
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record
from flyq.model.ids import PartitionId
from flyq.model.messages.broker import CertificateInfo
from flyq.net.registry import ConnectionRegistry
from flyq.replica.manager import PartitionManager
from flyq.storage.datadir.disk_reserve import DiskReserve


def start_monitoring(
    context: LogContext,
    groups: GroupDriver,
    registry: ConnectionRegistry,
    partitions: PartitionManager,
    control_plane: ControlPlane,
    health_facts: Callable[[], HealthFacts],
    disk_reserve: DiskReserve,
    certificates: Callable[[], Sequence[CertificateInfo]],
    transactions: TransactionActivity,
    threads: Executor,
    retired_groups: RetiredGroupsFile,
    *,
    by_topic: bool,
) -> tuple[ProcessMonitor, GroupLag, GroupMetrics, DeadLetterMonitor]:
    """Start monitoring, and register all sources with `context.metrics`. The caller must stop the two monitors."""
    metrics = context.metrics.metrics
    control_plane.add_listener(partial(_forget_deleted_topics, context.metrics), ignores=COMMIT_RECORDS)
    monitor = ProcessMonitor(context.metrics, threads, registry, disk_reserve)
    monitor.start()
    logs = PartitionCollector(partitions, context.secondary, context.wall_ms, by_topic=by_topic)
    lag = GroupLag(context, retired_groups)
    group_metrics = GroupMetrics(context, lag, groups, by_topic=by_topic)
    dead_letters = DeadLetterMonitor(context, by_topic=by_topic)
    pause_starts = PauseStarts(context, lag.starts, control_plane.propose)
    lag.starts.on_pause, lag.starts.on_delay = pause_starts.store, pause_starts.store_ends
    control_plane.add_listener(lag.starts.changed, ignores=TRANSACTION_RECORDS)
    control_plane.add_listener(lag.usage.changed, ignores=TRANSACTION_RECORDS)
    for prepare in (monitor.prepare, logs.prepare, lag.refresh, dead_letters.refresh):
        metrics.before_scrape(prepare)
    collector = BrokerCollector(context, registry, partitions, control_plane, health_facts, certificates)
    for source in (monitor, collector, logs, group_metrics, dead_letters):
        metrics.source(source.snapshots)
    metrics.source(
        lambda: transaction_snapshots(
            transactions, context.image(), context.wall_ms(), partitions.context.swept_transactions
        )
    )
    return monitor, lag, group_metrics, dead_letters


async def before_retention(
    dead_letters: DeadLetterMonitor, missed: MissedRecords, partition: PartitionId, end: int
) -> Callable[[], None]:
    """Prepare the reports of what retention is about to delete; see `ReplicaContext.before_retention`."""
    reports = [await monitor.before_retention(partition, end) for monitor in (dead_letters, missed)]

    def report_all() -> None:
        for report in reports:
            report()

    return report_all


def _forget_deleted_topics(
    metrics: BrokerMetrics, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None
) -> None:
    """A scrape does this too, but a broker may never be scraped."""
    if records is None or len(after.topics_by_name) < len(before.topics_by_name):
        metrics.forget_topics_except(after.topics_by_name)
