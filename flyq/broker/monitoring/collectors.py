"""Connection, cluster, Raft and disk metrics, collected on each scrape."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.monitoring.health import HealthFacts, not_healthy
from flyq.broker.services.context import BrokerContext
from flyq.broker.services.partition_health import reassignment_problems
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import (
    BrokerBusy,
    FlyqError,
    GroupFull,
    NotAuthorized,
    PartitionOverloaded,
    RecordTooLarge,
    StorageFull,
    TooManyProducers,
)
from flyq.model.messages.broker import CertificateInfo
from flyq.model.racks import brokers_by_rack
from flyq.model.reports.survival import Layout, Partition
from flyq.net.registry import ConnectionRegistry
from flyq.replica.manager import PartitionManager
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import metric_snapshot, single_snapshot
from flyq.version import __version__

_LIMIT_LABELS_BY_ERROR: dict[type[FlyqError], str] = {
    BrokerBusy: "busy",
    StorageFull: "disk",
    PartitionOverloaded: "partition-queue",
    RecordTooLarge: "record-size",
    TooManyProducers: "producers",
    GroupFull: "group-members",
}
"""The errors that mean a limit was reached, each with its label in `flyq_limit_refusals_total`."""


class BrokerCollector:
    """Collects broker-wide metrics. Register `snapshots` as a metrics source."""

    def __init__(
        self,
        context: BrokerContext,
        registry: ConnectionRegistry,
        partitions: PartitionManager,
        control_plane: ControlPlane,
        health_facts: Callable[[], HealthFacts],
        certificates: Callable[[], Sequence[CertificateInfo]],
    ) -> None:
        self._context = context
        self._registry = registry
        self._partitions = partitions
        self._control_plane = control_plane
        self._health_facts = health_facts
        self._certificates = certificates

    def snapshots(self) -> Iterable[Snapshot | None]:
        """Yield all metrics. Each None marks a point at which the caller may let other tasks run."""
        yield from self._broker()
        yield from self._connections()
        yield from self._links()
        yield from self._cluster()
        yield from rack_snapshots(self._context.image(), self._control_plane.raft.voters)
        yield from self._consensus()
        yield from self._replication()

    def _broker(self) -> Iterator[Snapshot]:
        health_facts = self._health_facts()
        yield metric_snapshot("flyq_build_info", [((__version__,), 1)])
        codes = dict.fromkeys(reason.code for reason in not_healthy(health_facts))
        yield metric_snapshot("flyq_health_problems", [((code,), 1) for code in codes])
        yield single_snapshot("flyq_partitions_offline", len(health_facts.offline))
        if health_facts.disk_free is not None and health_facts.disk_total is not None:
            yield single_snapshot("flyq_disk_free_bytes", health_facts.disk_free)
            yield single_snapshot("flyq_disk_total_bytes", health_facts.disk_total)
        expiries = [((certificate.use,), certificate.expires_ms // 1000) for certificate in self._certificates()]
        yield metric_snapshot("flyq_certificate_expiry_timestamp_seconds", expiries)

    def _connections(self) -> Iterator[Snapshot]:
        registry, connection_counts = self._registry, self._control_plane.connection_counts()
        errors = self._context.metrics.errors()
        yield metric_snapshot(
            "flyq_connections", [(("client",), len(registry.connections)), (("broker",), connection_counts.connected)]
        )
        refused = [((limit,), errors.get(error.code, 0)) for error, limit in _LIMIT_LABELS_BY_ERROR.items()]
        yield metric_snapshot("flyq_limit_refusals_total", refused)
        # `peer`: no valid broker certificate; `login`: wrong password or token; `principal`: not authorized.
        failures = [
            (("peer",), connection_counts.refused),
            (("login",), self._context.metrics.logins.cell("refused").value),
            (("principal",), errors.get(NotAuthorized.code, 0)),
        ]
        yield metric_snapshot("flyq_auth_failures_total", failures)
        yield single_snapshot("flyq_request_memory_bytes", registry.budget.used)
        yield single_snapshot("flyq_request_memory_waits_total", registry.memory_waits)
        wait_seconds_by_limit = [((limit,), seconds) for limit, seconds in registry.wait_seconds_by_limit.items()]
        yield metric_snapshot("flyq_quota_throttle_seconds_total", wait_seconds_by_limit)
        yield single_snapshot("flyq_unsent_answer_bytes", registry.unsent)

    def _links(self) -> Iterator[Snapshot]:
        links = {(str(peer), port): state for peer, port, state in self._control_plane.connectivity().links()}
        yield metric_snapshot("flyq_link_up", [(labels, int(state.connected)) for labels, state in links.items()])
        round_trips = [(labels, state.round_trip) for labels, state in links.items() if state.round_trip is not None]
        yield metric_snapshot("flyq_link_round_trip_seconds", round_trips)

    def _cluster(self) -> Iterator[Snapshot | None]:
        image, broker_id = self._context.image(), self._context.broker_id
        # Drop the metrics of deleted topics.
        self._context.metrics.forget_topics_except(image.topics_by_name)
        leaderless = under_replicated = under_min_isr = led = reassigning = stuck = lost = 0
        for topic in list(image.topics_by_id.values()):
            for partition in topic.partitions:
                leaderless += partition.leader is None
                led += partition.leader == broker_id
                under_replicated += partition.under_replicated
                under_min_isr += len(partition.isr) < image.min_insync(partition)
                lost += partition.data_loss_possible
                if partition.reassignment is not None:
                    reassigning += 1
                    if partition.leader == broker_id:
                        replica_problems = self._partitions.directory.new_replica_problems(partition.id)
                        stuck += bool(reassignment_problems(image, partition, replica_problems))
                yield None
        yield single_snapshot("flyq_cluster_brokers", len(image.brokers) - len(image.fenced))
        yield single_snapshot("flyq_cluster_brokers_configured", self._control_plane.connection_counts().brokers)
        yield single_snapshot("flyq_cluster_brokers_impaired", len(image.impaired))
        slow = [((str(key), cause), 1) for key in image.brokers if (cause := self._control_plane.slow_cause(key))]
        yield metric_snapshot("flyq_cluster_broker_slow", slow)
        demoted = [((str(key), image.brokers[key].demoted_by), 1) for key in sorted(image.demoted)]
        yield metric_snapshot("flyq_cluster_broker_demoted", demoted)
        yield single_snapshot("flyq_cluster_topics", len(image.topics_by_id))
        yield single_snapshot("flyq_cluster_partitions", image.partition_count)
        yield single_snapshot("flyq_partitions_leaderless", leaderless)
        yield single_snapshot("flyq_partitions_under_replicated", under_replicated)
        yield single_snapshot("flyq_partitions_under_min_isr", under_min_isr)
        yield single_snapshot("flyq_partitions_data_loss", lost)
        yield single_snapshot("flyq_partitions_reassigning", reassigning)
        yield single_snapshot("flyq_reassignments_stuck", stuck)
        yield single_snapshot("flyq_partitions_led", led)
        # There is no sample before the first backup, which the alert FlyqBackupMissing detects.
        last_backup = [((), image.last_backup_ms // 1000)] if image.last_backup_ms else []
        yield metric_snapshot("flyq_last_backup_timestamp_seconds", last_backup)

    def _consensus(self) -> Iterator[Snapshot]:
        try:
            state, counts = self._control_plane.raft.describe(), self._control_plane.raft.counts()
        except FlyqError:  # Raft is starting or has stopped
            return
        yield single_snapshot("flyq_raft_is_leader", int(self._control_plane.consensus.is_leader()))
        yield single_snapshot("flyq_raft_voters", len(state.voters))
        yield single_snapshot("flyq_raft_term", state.term)
        yield single_snapshot("flyq_raft_commit_index", state.commit)
        yield single_snapshot("flyq_raft_applied_index", counts.applied)
        yield single_snapshot("flyq_raft_leader_changes_total", counts.leader_changes)
        yield single_snapshot("flyq_raft_proposals_total", counts.proposals)
        yield single_snapshot("flyq_raft_proposals_pending", state.pending_proposals)
        nodes = (*state.voters, *state.observers)
        followers = [node for node in nodes if node.node_id != state.node_id and node.matched >= 0]
        lags = [((str(voter.node_id),), max(0, state.last - voter.matched)) for voter in followers]
        yield metric_snapshot("flyq_raft_follower_lag_entries", lags)

    def _replication(self) -> Iterator[Snapshot]:
        partitions = self._partitions
        yield single_snapshot("flyq_log_deleted_segments_total", partitions.context.deleted_segments)
        yield single_snapshot("flyq_log_damaged_copies_total", partitions.context.damaged_replicas)
        yield single_snapshot("flyq_log_set_aside_tails", len(partitions.context.logs.unacknowledged_tails))
        yield single_snapshot("flyq_scrub_read_bytes_total", partitions.scrubber.read_bytes)
        yield single_snapshot("flyq_scrub_oldest_seconds", partitions.scrubber.longest_unverified_seconds())
        yield single_snapshot("flyq_isr_shrinks_total", partitions.driver.isr_changes.shrinks)
        yield single_snapshot("flyq_isr_expands_total", partitions.driver.isr_changes.expands)
        sent = [(("push",), partitions.driver.sent_pushes), (("ack",), partitions.driver.sent_acks)]
        yield metric_snapshot("flyq_replication_messages_total", sent)
        total = partitions.compactor.history.total
        yield metric_snapshot("flyq_compaction_runs_total", [(("done",), total.passes), (("failed",), total.failures)])
        yield single_snapshot("flyq_compaction_reclaimed_bytes_total", total.reclaimed_bytes)
        backlogs = [((work,), backlog) for work, backlog in partitions.backlogs.items()]
        yield metric_snapshot("flyq_background_backlog_bytes", [(work, it.size) for work, it in backlogs])
        yield metric_snapshot(
            "flyq_background_backlog_growing", [(work, int(it.keeps_growing)) for work, it in backlogs]
        )
        yield metric_snapshot("flyq_background_time_ratio", [(work, it.time_share) for work, it in backlogs])


def rack_snapshots(image: MetadataImage, voters: Sequence[int]) -> Iterator[Snapshot | None]:
    """Yield the verdict of `flyq doctor` on racks. Each None is a point at which other tasks may run."""
    racks = {broker_id: broker.rack for broker_id, broker in image.brokers.items()}
    count, critical = len(brokers_by_rack(racks)), 0
    if count > 1:
        distinct: set[tuple[frozenset[int], int]] = set()
        for topic in list(image.topics_by_id.values()):
            distinct.update((frozenset(state.original), image.min_insync(state)) for state in topic.partitions)
            yield None
        partitions = [Partition("", 0, replicas, replicas, min_insync) for replicas, min_insync in distinct]
        critical = len(Layout(frozenset(voters), frozenset(voters), partitions).critical_racks(racks))
    yield single_snapshot("flyq_cluster_racks", count)
    yield single_snapshot("flyq_cluster_racks_critical", critical)
