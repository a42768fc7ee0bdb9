"""The order in which a broker starts and stops (B1, B4, S3).

Startup locks the data directory, loads the metadata, recovers the logs, registers this run of the broker (its
incarnation) in the metadata, and validates the partition directories. Until startup ends, every request fails with
`NotReady`. Shutdown transfers leadership, refuses new connections, completes requests in flight, stops Raft, flushes
the logs, and writes the clean-shutdown file last.
A disk failure stops the broker without retries and counts as a crash.

A standalone broker and a cluster member differ only in their `ControlPlane`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from operator import attrgetter
from typing import Any

from flyq.broker.cluster.cluster_clock import ClusterClock
from flyq.broker.cluster.clustered import ClusterControlPlane, ClusterParts
from flyq.broker.cluster.control_plane import ControlPlane, ControlPlaneContext, StandaloneControlPlane
from flyq.broker.cluster.first_user import create_first_user
from flyq.broker.cluster.rollback_check import rollback_check
from flyq.broker.directory_lock import lock_data_directory
from flyq.broker.groups.manager import Groups
from flyq.broker.heap import state_blocks
from flyq.broker.initial_topics import create_initial_topics
from flyq.broker.monitoring.describe_broker import BrokerDescriber
from flyq.broker.monitoring.group_usage import RetiredGroupsFile
from flyq.broker.monitoring.health import HealthFacts, PluginProblems, failures, warnings
from flyq.broker.monitoring.history import History
from flyq.broker.monitoring.monitoring import start_monitoring
from flyq.broker.monitoring.plugins import PluginMonitor
from flyq.broker.monitoring.process_monitor import ProcessMonitor
from flyq.broker.monitoring.recent_events import ADMIN, DELETIONS, REPLICAS, SLOW_SECONDS, TRANSACTIONS, RecentEvents
from flyq.broker.monitoring.recent_metrics import client_bytes
from flyq.broker.native.dead_letters import DeadLetterProducer
from flyq.broker.native.pipeline import Pipeline
from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.security import SecurityServices
from flyq.broker.services.addresses import readdress
from flyq.broker.services.admin.serving_wait import ServingWait
from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.services.coordination.offset_rewinder import OffsetRewinder
from flyq.broker.services.dispatcher import BrokerServices
from flyq.broker.services.policies.audit import Auditor
from flyq.broker.services.served_partitions import AllPartitions
from flyq.broker.settings import BrokerSettings
from flyq.broker.telemetry import BrokerMetrics
from flyq.broker.transactions.manager import TransactionManager
from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.host.pacing import Paced
from flyq.host.tasks import task_failures
from flyq.metadata.commands.commands import AlterIsr, BrokerEndpoint, Command
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import BrokerShuttingDown, FlyqError, NotReady, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.messages.backup import Lineage
from flyq.model.plugin_status import PluginStatus
from flyq.model.request import ServiceRequest, ServiceResult
from flyq.model.topic_config import TopicConfig, parse_topic_config
from flyq.net.registry import ConnectionRegistry, NamedApi
from flyq.protocol.request import Request, Stages
from flyq.raft.store.store import check_mode
from flyq.replica.context import create_context
from flyq.replica.core.lease import Lease
from flyq.replica.directory import Offline
from flyq.replica.local_logs import LocalLogs
from flyq.replica.maintenance.secondary import SecondaryIndexes
from flyq.replica.manager import ManagerSettings, PartitionManager
from flyq.replica.peers.calls import Method
from flyq.storage.datadir.auto_demote import has_auto_demote
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.storage.datadir.lineage import record_start
from flyq.storage.datadir.voters import check_not_growing
from flyq.storage.manager import LogManager
from flyq.telemetry.metrics import Metrics

_log = logging.getLogger("flyq.broker")

_WORKERS = 2
"""Threads that check and rewrite produced batches."""
_MONITOR_THREADS = 2
"""Threads for health checks and metrics. A hung disk blocks one of them."""
_RESIGN_SECONDS = 5.0
"""How long a clean shutdown waits for the partitions that this broker leads to get new leaders (B4)."""
_LEAVE_SECONDS = 2.0
"""How long a clean shutdown then waits for this broker to be fenced (B4)."""
KAFKA_REDIRECT_SECONDS = 1.0
"""How long a clean shutdown then keeps Kafka connections open, so that clients reach the new leaders first (B4).

librdkafka counts a broker as down until its next successful connection to any broker. If the last broker of a rolling
restart disconnects before that, librdkafka 2.16 discards all brokers, and can deadlock while it does so.
"""
_POLL_SECONDS = 0.1
_FAILED_DISK_SECONDS = 1.0
"""How long requests may finish after the disk has failed. Writes that wait for a flush never will."""


class BrokerCore:
    """A broker without its listeners. Order of calls: `lock`, `start`, `stop_requests`, `stop`."""

    def __init__(
        self, fs: FileSystem, clock: Clock, settings: BrokerSettings, cluster: ClusterParts | None = None
    ) -> None:
        self._fs = fs
        self._clock = clock
        self._settings = settings
        self._cluster = cluster
        self.metrics = Metrics()
        self._broker_metrics = BrokerMetrics(self.metrics)
        self._cluster_clock = ClusterClock(clock)
        self._security = SecurityServices(
            fs,
            clock,
            settings,
            self._broker_metrics,
            partial(attrgetter("image.security"), self),
            lambda: not self.started,
            cluster_ms=self._cluster_clock.wall_ms,
        )
        self.logins = self._security.logins
        self.registry = ConnectionRegistry(
            self.handle,
            observe=self._on_request_finished,
            session_policy=self.logins,
            applied_index=lambda: self.image.index,
        )
        self.registry.readdress = lambda listener, response: readdress(self.image, listener, response)
        self.started = False
        self.stopping = False
        self.failure: FlyqError | None = None
        self._failed: asyncio.Future[FlyqError] = asyncio.get_running_loop().create_future()
        self._task_failures, self._loop_time = task_failures(), asyncio.get_running_loop().time
        self._workers = ThreadPoolExecutor(_WORKERS, thread_name_prefix="flyq-work")
        self._monitor_threads = ThreadPoolExecutor(_MONITOR_THREADS, thread_name_prefix="flyq-monitor")
        self._retired_groups = RetiredGroupsFile(self._fs, settings.data_dir, self._monitor_threads)
        self._created_since_0_9 = False
        self._services: BrokerServices | None = None
        self._pipeline: Pipeline | None = None
        self._logs: LogManager | None = None
        self._control_plane: ControlPlane | None = None
        self._local_logs: LocalLogs | None = None
        self._partitions: PartitionManager | None = None
        self._groups: Groups | None = None
        self._transactions: TransactionManager | None = None
        self._process_monitor: ProcessMonitor | None = None
        self._events = RecentEvents(clock.wall_ms)
        self._rewinder: OffsetRewinder | None = None
        self._history: History | None = None
        self._plugins: PluginMonitor | None = None
        self.partitioner_statuses: dict[str, PluginStatus] = {}
        """By topic, the status of the partitioner plugins that HTTP requests use."""
        self._defaults = RetentionDefaults(self._fs, settings)
        self._lineage: Lineage | None = None
        self.cluster_id = ""
        self._disk_reserve = DiskReserve(fs, settings.data_dir, settings.reserve_bytes)

    # -- requests -----------------------------------------------------------------------------------------

    def handle(self, request: Request) -> ServiceResult:
        """Handle a native or REST request."""
        if self._pipeline is None or self.failure is not None:
            raise self._unavailable()
        return self._pipeline(request)

    def execute(self, request: ServiceRequest) -> ServiceResult:
        """Run a service operation for another protocol adapter; see `BrokerServices.execute`."""
        if self._services is None or self.failure is not None:
            raise self._unavailable()
        return self._services.execute(request)

    @property
    def topic_defaults(self) -> Mapping[str, str]:
        """This broker's topic defaults. `lock` and `start` add omitted ones that keep records to the same mapping."""
        return self._defaults.values

    def _unavailable(self) -> FlyqError:
        if self._services is not None and self.failure is not None:
            return BrokerShuttingDown(f"the broker is stopping: {self.failure.message}")
        reasons = self._control_plane.not_ready() if self._control_plane is not None else ()
        return NotReady(f"the broker is starting: {(*reasons, 'its logs are being recovered')[0]}; retry shortly")

    def _propose_for_replicas(self, propose: Callable[[Command], None], command: Command) -> None:
        if self._services is not None and isinstance(command, AlterIsr):
            self._services.queues.propose_after_locks(command, propose)
        else:
            propose(command)

    def _on_request_finished(self, api: NamedApi, seconds: float, error: int, stages: Stages | None) -> None:
        self._broker_metrics.request(api.name, seconds, error, stages)
        if seconds >= SLOW_SECONDS:
            self._events.request(api, seconds, error)

    # -- start --------------------------------------------------------------------------------------------

    async def lock(self) -> None:
        """Lock the data directory.

        Raises `DataFolderLocked`, `ForeignFolder`, `ReadOnlyFolder`, `CorruptState`, `StorageFull`, `StorageFailed` or
        `ConfigError`.
        """
        data_dir = self._settings.data_dir
        # Refuse a directory that `cluster grow` has only partly converted, or that was written in the other mode
        # (standalone or cluster). Check before locking, because locking writes to the directory.
        with translate_os_errors(f"opening data directory {data_dir}", data_dir):
            await asyncio.to_thread(check_not_growing, self._fs, data_dir)
            await asyncio.to_thread(check_mode, self._fs, data_dir, standalone=self._cluster is None)
        self.cluster_id, self._logs = await asyncio.to_thread(
            lock_data_directory, self._fs, self._clock, self._settings, self._disk_reserve
        )
        await asyncio.to_thread(self._defaults.load, has_partitions=bool(self._logs.owned))
        settings, is_new = self._settings, not self._logs.incarnation_tracker.previous
        await self._retired_groups.load()
        self._created_since_0_9 = await asyncio.to_thread(has_auto_demote, self._fs, data_dir)
        self._lineage = await asyncio.to_thread(
            record_start, self._fs, data_dir, settings.broker_id, settings.volume_id, is_new=is_new
        )

    async def start(self, host: str, port: int, extra_endpoints: Mapping[str, BrokerEndpoint] | None = None) -> None:
        """Start the broker, and return once it serves requests (B1). If this raises, call `stop(clean=False)`.

        `host` and `port` are registered in the metadata as the client endpoint, along with `extra_endpoints`.
        """
        endpoints = {"client": BrokerEndpoint(host, port), **(extra_endpoints or {})}
        work = asyncio.get_running_loop().create_task(self._start(endpoints), name="flyq-start")
        try:
            await asyncio.wait((work, self._failed), return_when=asyncio.FIRST_COMPLETED)
            if self.failure is not None:
                raise self.failure
            work.result()
        finally:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    async def _start(self, endpoints: Mapping[str, BrokerEndpoint]) -> None:
        assert self._logs is not None, "lock comes first"
        loop = asyncio.get_running_loop()
        started_at, settings = loop.time(), self._settings
        if self._security.oauth is not None:
            self._security.oauth.start()
        control_plane = self._control_plane = self._make_control_plane(self._logs)
        control_plane.serve(Method.DESCRIBE_RETENTION, self._defaults.respond)
        control_plane.serve(Method.DESCRIBE_CLOCK, self._cluster_clock.respond)
        await control_plane.start()
        self._cluster_clock.start(settings.broker_id, control_plane.calls, lambda: self.image)
        self._transactions = TransactionManager(control_plane, self._clock, self._disk_reserve.make_room)
        local_logs = self._local_logs = self._make_local_logs(self._logs)
        local_logs.removed_replicas.call = None if control_plane.calls is None else control_plane.calls.call
        control_plane.serve(Method.COMPARE_LOG, local_logs.removed_replicas.respond)
        report = await local_logs.open(control_plane.machine.image)
        control_plane.follow(local_logs)
        self._security.start(self.registry, control_plane, self.facts)
        # Refuse to register if the metadata is older than this broker's partitions, as happens after the `raft/`
        # directory is restored from an old backup.
        async with rollback_check(
            self._fs, self._logs, settings.broker_id, control_plane.consensus, lambda: self.image
        ):
            lease = await control_plane.join(endpoints, settings.rack, report)
        # Subscribe only now: the changes replayed while joining are old, and would be recorded with the wrong time.
        control_plane.add_listener(self._events.changed_soon)
        self._security.audit_first_user(
            await create_first_user(settings.first_user, control_plane, self._fs, self._clock)
        )
        await self._defaults.inherit(control_plane.calls, lambda: self.image)
        self._partitions = self._make_partitions(local_logs, control_plane, self._transactions, lease)
        control_plane.attach(self._partitions)
        await self._partitions.start(control_plane.machine.take_deleted_topics())
        # `join` has reported the partitions that may have lost data, so that list can be cleared on disk (B3).
        await self._partitions.context.run(self._logs.clear_lossy)
        self._groups = Groups(
            control_plane,
            local_logs,
            self._clock,
            settings.broker_id,
            self.cluster_id,
            lease,
            settings.offsets_retention_ms,
        )
        await self._groups.start()
        self._start_services(self._groups, self._transactions)
        self._start_plugin_monitor(self._partitions, self._groups)
        await create_initial_topics(settings.initial_topics, self.image, self.execute)
        self._security.warn_of_anonymous_access()
        self._security.warn_of_oauth_administrators()
        self.started = True
        count, ms = len(self._partitions.partitions), (loop.time() - started_at) * 1000
        _log.info(
            "broker %d of cluster %s serves %d partitions after %.0f ms", settings.broker_id, self.cluster_id, count, ms
        )

    def _make_local_logs(self, logs: LogManager) -> LocalLogs:
        settings = self._settings
        context = create_context(
            self._fs,
            logs,
            self._clock,
            self.fail,
            flush_threads=settings.flush_threads,
            journal_bytes=settings.journal_bytes,
            on_sync=self._on_flush,
            disk_reserve=self._disk_reserve,
            has_peers=self._cluster is not None,
        )
        return LocalLogs(context, settings.broker_id, self.cluster_id, self.topic_defaults)

    def _make_partitions(
        self, logs: LocalLogs, control_plane: ControlPlane, transactions: TransactionManager, lease: Lease | None
    ) -> PartitionManager:
        settings = self._settings
        return PartitionManager(
            self._fs,
            logs,
            control_plane.machine.image,
            ManagerSettings(
                settings.replication,
                settings.housekeeping_seconds,
                settings.compaction,
                settings.indexing,
                settings.scrubbing,
            ),
            lease=lease,
            peers=control_plane.frames,
            propose=partial(self._propose_for_replicas, transactions.propose),
            on_event=lambda text, topic: self._events.add(REPLICAS, text, topic=topic),
        )

    def _start_plugin_monitor(self, partitions: PartitionManager, groups: Groups) -> None:
        self._plugins = PluginMonitor(
            partitions,
            groups.driver.coordinator,
            self._security.isolation,
            self.partitioner_statuses,
            self.topic_config,
            self._clock.monotonic,
            self._settings.housekeeping_seconds,
        )

    def _on_flush(self, seconds: float) -> None:
        self._broker_metrics.fsync.observe(seconds)
        if self._control_plane is not None:
            self._control_plane.flushed(seconds)

    def _make_control_plane(self, logs: LogManager) -> ControlPlane:
        settings = self._settings
        context = ControlPlaneContext(
            fs=self._fs,
            clock=self._clock,
            data_dir=settings.data_dir,
            cluster_id=self.cluster_id,
            broker_id=settings.broker_id,
            logs=logs,
            on_failure=self.fail,
            make_room=self._disk_reserve.make_room,
            disk_full=lambda: self._disk_reserve.full,
            on_journal_sync=self._broker_metrics.journal_fsync.observe,
            write_refused=self._disk_reserve.write_refused,
            client_bytes=partial(client_bytes, self.metrics),
            auto_demote=settings.auto_demote,
        )
        return StandaloneControlPlane(context) if self._cluster is None else ClusterControlPlane(context, self._cluster)

    def _contexts(
        self, control_plane: ControlPlane, partitions: PartitionManager, groups: Groups
    ) -> tuple[ClusterContext, LogContext]:
        settings = self._settings
        image = partial(attrgetter("machine.image"), control_plane)  # faster than a lambda, for every request
        common = (settings.broker_id, image, self._broker_metrics, self._clock.wall_ms)
        cluster = ClusterContext(
            *common,
            cluster_id=self.cluster_id,
            consensus=control_plane.consensus,
            advertised=settings.advertised,
            topic_defaults=dict(self.topic_defaults),
            make_room=self._disk_reserve.make_room,
            disk_full=partitions.context.recheck_disk,
            raft=control_plane.raft,
            slow_cause=control_plane.slow_cause,
            peer_calls=control_plane.calls,
            consensus_until=control_plane.consensus_until,
            max_transaction_timeout_ms=settings.max_transaction_timeout_ms,
            offsets_retention_ms=settings.offsets_retention_ms,
            monotonic=self._clock.monotonic,
            lineage=self._lineage,
            created_since_0_9=self._created_since_0_9,
            cluster_clock=self._cluster_clock,
            clients=self.registry.clients,
        )
        logs = LogContext(
            *common,
            partitions=AllPartitions(partitions, groups.logs),
            workers=self._workers,
            response_size_limit=self.registry.response_size_limit,
            secondary=SecondaryIndexes(partitions.directory, partitions.indexer.lookups),
            compactor=partitions.compactor,
            health=lambda: [reason.text for reason in failures(self.facts())],
            follower_lag=partitions.directory.follower_lag,
            new_replica_problems=partitions.directory.new_replica_problems,
            when_flushed=partitions.driver.flushes.add,
            isolation=self._security.isolation,
            lease_held=partitions.lease_held,
            follower_reads=self._settings.follower_reads,
            reaches_cluster=partitions.reaches_cluster,
        )
        return cluster, logs

    def _start_services(self, groups: Groups, manager: TransactionManager) -> None:
        control_plane, partitions = self._control_plane, self._partitions
        assert control_plane is not None and partitions is not None
        settings = self._settings
        cluster, logs = self._contexts(control_plane, partitions, groups)
        self._process_monitor, lag, group_metrics, dead_letters = start_monitoring(
            logs,
            groups.driver,
            self.registry,
            partitions,
            control_plane,
            self.facts,
            self._disk_reserve,
            settings.certificates,
            manager.transactions.activity,
            self._monitor_threads,
            self._retired_groups,
            by_topic=settings.metrics_by_topic,
        )
        describer = BrokerDescriber(
            logs,
            self.cluster_id,
            settings,
            self.registry,
            self.facts,
            self.metrics.text,
            self._monitor_threads,
            self._process_monitor,
        )
        self._history = History(
            settings.broker_id,
            self.metrics,
            self._events,
            lag,
            self._clock.wall_ms,
            partitions.directory.leader_log_starts,
            dead_letters,
        )
        self._history.start()
        self._rewinder = OffsetRewinder(cluster, logs.partitions)
        auditor = Auditor(cluster.image, self._security.audit, lambda text, who: self._events.add(ADMIN, text, who=who))
        auditor.topic_defaults = cluster.topic_defaults
        manager.start(settings.broker_id, lambda text: self._events.add(TRANSACTIONS, text))
        self._services = BrokerServices(
            cluster, logs, self._security.quotas, auditor, groups.driver, describer.describe, self._history.describe,
            transactions=manager.transactions,
        )  # fmt: skip
        self.metrics.source(partial(group_metrics.outcome_snapshots, self._services.queues.counts))
        control_plane.add_listener(self._services.queues.changed)
        self._services.queues.upkeep.report = lambda text, topic: self._events.add(DELETIONS, text, topic=topic)
        self.registry.scheduler.combining = partial(
            _combining, partitions.driver.combining, self._services.sharing_reads
        )
        self._pipeline = Pipeline(self._services, cluster, logs.response_size_limit, self.logins)
        self._services.queues.write_dead_letters = DeadLetterProducer(cluster, self._pipeline).write
        serving_wait = ServingWait(settings.broker_id, partitions, cluster.image)
        control_plane.serve(Method.WAIT_SERVING, serving_wait.handle_call)
        if self._pipeline.forwarding is not None:
            control_plane.serve(Method.FORWARD, self._pipeline.forwarding.receive)

    # -- shutdown -----------------------------------------------------------------------------------------

    def fail(self, error: FlyqError) -> None:
        """Record a fatal error, which stops the broker. Only the first is kept (S3)."""
        if self.failure is None:
            self.failure = error
            level = logging.INFO if error.details.get("decommissioned") else logging.CRITICAL
            _log.log(level, "the broker must stop: %s", error.message)
            if not self._failed.done():
                self._failed.set_result(error)

    async def wait_failed(self) -> FlyqError:
        """Wait for a fatal error and return it."""
        return await asyncio.shield(self._failed)

    async def stop_requests(self, *, has_kafka_clients: bool = False) -> None:
        """Transfer partition leadership, refuse new requests, finish those in flight, and close connections (B4)."""
        self.stopping = True
        if self._services is not None and self.failure is None:
            await self._services.queues.hand_over()
        if self.started and self.failure is None and self._control_plane is not None and self._partitions is not None:
            redirect_seconds = min(KAFKA_REDIRECT_SECONDS, self._settings.shutdown_seconds) if has_kafka_clients else 0
            await self._transfer_leadership(self._control_plane, self._partitions, redirect_seconds)
        if self._pipeline is not None:
            self._pipeline.stop()
        if self._groups is not None:
            await self._groups.stop_requests()
        seconds = self._settings.shutdown_seconds
        if isinstance(self.failure, StorageFailed):
            seconds = min(seconds, _FAILED_DISK_SECONDS)
        await self.registry.close(seconds)

    async def _transfer_leadership(
        self, control_plane: ControlPlane, partitions: PartitionManager, redirect_seconds: float
    ) -> None:
        """Give up the leadership of all partitions, fence this broker, and serve for `redirect_seconds` more (B4).

        Returns early if no other broker is left that could take over.
        """

        async def work() -> None:
            await partitions.resign_all(min(_RESIGN_SECONDS, self._settings.shutdown_seconds))
            await control_plane.leave(_LEAVE_SECONDS)
            if redirect_seconds:
                await asyncio.sleep(redirect_seconds)

        task = asyncio.get_running_loop().create_task(work(), name="flyq-hand-over")
        try:
            while control_plane.has_successors() and not task.done():
                await asyncio.wait((task,), timeout=_POLL_SECONDS)
            if task.done():
                task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def stop(self, clean: bool) -> None:
        """Stop Raft, then close the logs. If closing one component fails, the rest are closed before raising."""
        self.stopping = True
        services = self._services
        self._services = self._pipeline = None
        if self._process_monitor is not None:
            self._process_monitor.stop()
        if self._history is not None:
            self._history.stop()
        clean = clean and self.failure is None
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(asyncio.to_thread, self._workers.shutdown)
            stack.push_async_callback(asyncio.to_thread, self._monitor_threads.shutdown)
            if services is not None:
                stack.push_async_callback(asyncio.to_thread, services.join)
            stack.push_async_callback(asyncio.to_thread, self._security.isolation.join)
            stack.push_async_callback(self._close_logs, clean)
            stack.push_async_callback(self._security.stop)
            if self._control_plane is not None:
                stack.push_async_callback(self._control_plane.stop)
            stack.push_async_callback(self._cluster_clock.stop)
            if self._transactions is not None:
                stack.push_async_callback(self._transactions.stop)
            if services is not None:
                stack.push_async_callback(services.queues.stop)
            if self._rewinder is not None:
                stack.push_async_callback(self._rewinder.stop)
            if self._plugins is not None:
                stack.push_async_callback(self._plugins.stop)

    async def _close_logs(self, clean: bool) -> None:
        if self._groups is not None:
            await self._groups.stop()
        if (owner := self._partitions or self._local_logs) is not None:
            if isinstance(self.failure, StorageFailed):
                await owner.record_disk_failure()
            self._partitions = self._local_logs = None
            await owner.stop(clean)
        elif self._logs is not None:
            await asyncio.to_thread(self._logs.close_all, clean)

    # -- health -------------------------------------------------------------------------------------------

    @property
    def offline(self) -> Mapping[PartitionId, Offline | FlyqError]:
        """Partitions that are not served, with reasons."""
        internal = self._groups.logs.offline if self._groups is not None else {}
        return {**self._local_logs.directory.offline, **internal} if self._local_logs is not None else {}

    @property
    def damaged(self) -> list[str]:
        """The served partitions in which corruption was found, each with a description."""
        if self._partitions is None:
            return []
        return [f"{p.topic}-{p.id.partition}: {p.damage}" for p in self._partitions.partitions if p.damage]

    def _offline_reasons(self) -> dict[str, str]:
        if self._local_logs is None:
            return {}
        name = self._local_logs.directory.image.partition_name
        return {name(partition): error.message for partition, error in sorted(self.offline.items())}

    def _producer_limit_warnings(self) -> list[str]:
        """Return the partitions' warnings about the limit on the number of idempotent producers that they track."""
        partitions = () if self._partitions is None else self._partitions.partitions
        return [f"{p.topic}-{p.id.partition}: {problem}" for p in partitions if (problem := p.producer_limit_problem)]

    @property
    def leader(self) -> int | None:
        """The broker id of the Raft leader, or None if it is not known."""
        return self._control_plane.consensus.leader() if self._control_plane is not None else None

    @property
    def voters(self) -> tuple[int, ...]:
        """The ids of the current Raft voters, or an empty tuple before the broker starts."""
        return self._control_plane.raft.voters if self._control_plane is not None else ()

    @property
    def membership_problems(self) -> tuple[str, ...]:
        """Why this broker cannot serve as a member of its cluster. Unlike `facts`, this visits no partitions."""
        return tuple(self._control_plane.not_ready()) if self._control_plane is not None else ()

    def facts(self) -> HealthFacts:
        free, total = (self._process_monitor.disk if self._process_monitor is not None else None) or (None, None)
        backlogs = self._partitions.backlogs if self._partitions is not None else {}
        return HealthFacts(
            started=self.started,
            stopping=self.stopping,
            failure=self.failure.message if self.failure is not None else "",
            leader=self.leader,
            offline=self._offline_reasons(),
            damaged=self.damaged,
            producer_limit_warnings=self._producer_limit_warnings(),
            set_aside=self._local_logs.context.logs.unacknowledged_tails if self._local_logs is not None else (),
            quarantined=self._local_logs.log_dirs.quarantined if self._local_logs is not None else (),
            removal_errors=self._local_logs.log_dirs.removal_errors if self._local_logs is not None else (),
            membership_problems=self.membership_problems,
            link_problems=self._control_plane.link_problems() if self._control_plane is not None else (),
            differing_brokers=self._control_plane.differing_brokers() if self._control_plane is not None else {},
            awaited_voters=self._control_plane.awaited_voters() if self._control_plane is not None else (),
            disk_free=free,
            disk_total=total,
            disk_full=self._local_logs is not None and self._disk_reserve.full,
            disk_reserve=self._disk_reserve.file_bytes,
            disk_refusal=self._disk_reserve.refusal,
            disk_stalled=self._control_plane is not None and self._control_plane.disk_stalled(),
            slow_reads=self._control_plane is not None and self._control_plane.slow_reads(),
            plugins=self._plugins.problems if self._plugins is not None else PluginProblems(),
            oauth_problems=self._security.oauth.problems() if self._security.oauth is not None else (),
            growing_backlogs={work: backlog.size for work, backlog in backlogs.items() if backlog.keeps_growing},
            failing_tasks=self._task_failures.repeated(self._loop_time()),
            # `reachable`: clients on other machines can connect. `exposed`: they can do so without TLS.
            # `peers_exposed`: brokers on other machines can connect without TLS.
            warnings=warnings(
                reachable=self._settings.reachable,
                exposed=self._settings.exposed,
                peers_exposed=self._settings.peers_exposed,
                enforced=not self.started or self.image.security.enabled,
            ),
            brokers=sorted(self.image.brokers.keys() - self.image.fenced),
        )

    def topic_config(self, name: str) -> TopicConfig | None:
        """Return a topic's configuration with this broker's defaults, or None if the topic does not exist."""
        topic = self.image.topic(name)
        if topic is None:
            return None
        return parse_topic_config({**dict(self.topic_defaults), **self.image.effective_configs(topic)})

    def log_start_offset(self, topic_id: int, partition: int) -> int:
        """Return the log start offset of a local replica, or -1 if there is none."""
        key: Any = topic_id, partition  # equal to a `PartitionId`, which takes longer to create than the lookup
        found = None if self._partitions is None else self._partitions.directory.online.get(key)
        return -1 if found is None else found.log_start_offset

    def log_end(self, partition: PartitionId) -> tuple[int, int] | None:
        """Return the leader epoch of a local replica's last record and its log end offset, or None if it is offline."""
        found = None if self._partitions is None else self._partitions.directory.online.get(partition)
        if found is None:
            return None
        return found.log.leader_epochs.epoch_at(found.log_end_offset - 1), found.log_end_offset

    async def heap_blocks(self) -> int | None:
        """Estimate the state's share of `sys.getallocatedblocks`. Return None until the broker has loaded all of it."""
        if not self.started or self._partitions is None:
            return None
        partitions = Paced(list(self._partitions.partitions))
        return state_blocks(self.image) + sum([partition.log.heap_blocks async for partition in partitions])

    @property
    def image(self) -> MetadataImage:
        """The newest applied metadata."""
        return self._control_plane.machine.image if self._control_plane is not None else MetadataImage(self.cluster_id)


@contextlib.contextmanager
def _combining(
    appends: Callable[[], AbstractContextManager[None]], reads: Callable[[], AbstractContextManager[None]]
) -> Iterator[None]:
    """Return the context in which requests that are served together share their appends and reads."""
    with appends(), reads():
        yield
