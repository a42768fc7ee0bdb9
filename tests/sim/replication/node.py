"""A simulated broker: the production state machines and logs, with a deterministic driver and a simulated disk.

The driver replaces the real broker's threads and sockets. It starts up in the order of B1, executes steps, sends frames
and proposes commands. It makes no protocol decisions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from flyq.metadata.commands.commands import BrokerEndpoint
from flyq.metadata.image.delta import delta_between
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import Record
from flyq.metadata.machine import Outcome
from flyq.model.errors import FlyqError, StorageFailed, StorageFull
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig, parse_topic_config
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.lease import Lease
from flyq.replica.core.outputs import Now
from flyq.replica.core.peer_restarts import PeerRestarts
from flyq.replica.core.state import Limits, ReplicationState
from flyq.replica.core.steps import Step, Sync
from flyq.replica.disk_failure import mark_untrusted_replicas
from flyq.replica.liveness.disk_state import DiskReporter
from flyq.replica.liveness.registration import Registration, Stage
from flyq.replica.liveness.sessions import Sessions
from flyq.replica.reconcile import reconcile
from flyq.replica.steps import perform
from flyq.storage.datadir.inventory import cluster_identities
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.flush_policy import needs_unflushed_marker
from flyq.storage.log.log import Log
from flyq.storage.manager import LogManager
from tests.sim.replication.consensus import CLUSTER
from tests.sim.replication.disks import Disk
from tests.support.storage.sim_filesystem import SimFileSystem

if TYPE_CHECKING:
    from tests.sim.replication.world import World

DATA = "/data"
DOWN, STARTING, UP = "down", "starting", "up"
LIMITS = Limits(
    push_bytes=2048, queued_bytes=64 * 1024, follower_queue_bytes=16 * 1024, follower_queue_pushes=8, busy_requests=1
)


class NodeClock:
    """A broker's clock. Faults can skew its wall time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.skew_ms = 0

    def wall_ms(self) -> int:
        return 1_700_000_000_000 + self.skew_ms + int(self._world.now * 1000)

    def monotonic(self) -> float:
        return self._world.now


class Node:
    """One broker. `process_number` changes at each start and stop; events of an earlier process are ignored."""

    engine_class: type[ReplicationEngine] = ReplicationEngine
    sessions_class: type[Sessions] = Sessions

    def __init__(self, world: World, node_id: int, seed: int) -> None:
        self.world = world
        self.id = node_id
        self.fs = SimFileSystem(seed)
        self.fs.make_dirs(DATA)
        self.clock = NodeClock(world)
        self.state = DOWN
        self.process_number = 0
        self.applied = 0
        self.image: MetadataImage = world.consensus.empty
        self.paused_until = 0.0
        self.metadata_stalled_until = 0.0
        self.manager: LogManager | None = None
        self.engine: ReplicationEngine | None = None
        self.lease: Lease | None = None
        self.rack: str | None = None
        self.topic_defaults: dict[str, str] = {}
        """The `log` settings of the current process."""
        self.sessions: Sessions | None = None
        self.disk: Disk | None = None
        self.registration: Registration | None = None
        self.queues: dict[PartitionId, deque[Callable[[], None]]] = {}
        self.offline: set[PartitionId] = set()
        self.reassigned_away: set[PartitionId] = set()
        self.peer_digests: dict[PartitionId, bytes] = {}
        self.clean_stop_at: float | None = None
        self._now, self._skew = Now(-1.0, 0), 0
        self.expired_at = 0.0
        """When idle producers were last expired (P4)."""

    # -- time -----------------------------------------------------------------------------------------------

    def now(self) -> Now:
        seconds, skew = self.world.now, self.clock.skew_ms
        if self._now.seconds != seconds or self._skew != skew:
            self._now, self._skew = Now(seconds, self.clock.wall_ms()), skew
        return self._now

    # -- start (B1) -----------------------------------------------------------------------------------------

    def start(self) -> None:
        world = self.world
        self.process_number += 1
        self.state = STARTING
        world.trace("start", self.id, self.process_number)
        if world.broker_settings is not None:
            self.topic_defaults = world.broker_settings.draw(self.id)
        self.load_metadata()
        self.manager = LogManager(self.fs, DATA, CLUSTER, self.clock, FileCache(), broker_id=self.id)
        tracker = self.manager.lock()
        configs = {i.partition_id: (i.topic, self._config_of(i.partition_id)) for i in self._partitions_on_disk()}
        report = self.manager.open_logs(configs, threads=1)
        world.oracle.recovered(self, report.logs)
        damaged = {*report.damaged, *report.missing, *tracker.damaged.partitions}
        self.offline, self.peer_digests = damaged, report.peer_digests
        endpoints = {"client": BrokerEndpoint("broker", self.id)} if self.rack else {}
        self.registration = Registration(
            self.id, endpoints, rack=self.rack, lossy=tracker.lossy.partitions, damaged=damaged, level=HIGHEST_LEVEL
        )
        self.registration.set_incarnation(tracker.incarnation, tracker.nonce, tracker.tried)
        self.lease = Lease(tracker.incarnation)
        world.after(0.001, self.apply_next, self.process_number)
        self.tick(self.process_number)

    def load_metadata(self) -> None:
        """Choose the metadata that the broker starts with, which may be older than at its last stop (R7)."""
        world = self.world
        self.applied = world.rng.randint(max(0, self.applied - 3), self.applied)
        self.image = world.consensus.image_at(self.applied)

    def _partitions_on_disk(self) -> list[PartitionIdentity]:
        return cluster_identities(self.fs, DATA, CLUSTER)

    def _config_of(self, partition: PartitionId) -> TopicConfig:
        topic = self.image.topic_by_id(partition.topic_id)
        return TopicConfig(segment_bytes=4096) if topic is None else self._config(topic)

    def _config(self, topic: TopicState) -> TopicConfig:
        return parse_topic_config(self.topic_defaults | self.image.effective_configs(topic))

    def _register(self) -> None:
        registration, manager = self.registration, self.manager
        assert registration is not None and manager is not None
        stage = registration.stage(self.image, self.world.now)
        if stage is Stage.PROPOSE:
            self.world.propose(self.id, registration.command())
        elif stage is Stage.INCREASE_INCARNATION:
            tracker = manager.incarnation_tracker
            manager.raise_incarnation(registration.registered_incarnation)
            registration.set_incarnation(tracker.incarnation, tracker.nonce, tracker.tried)
            self.lease = Lease(tracker.incarnation)
        elif stage is Stage.DONE:
            self._registered()

    def _registered(self) -> None:
        """Finish starting (B1): the metadata is now recent enough to decide which directories to keep."""
        manager, image, world = self.manager, self.image, self.world
        assert manager is not None
        manager.mark_registered()
        manager.clear_lossy()
        self.registration = None
        assert self.lease is not None
        restarts = PeerRestarts(self.id)
        restarts.digests.update(self.peer_digests)
        if world.reports_disks:
            self.disk = Disk(self, DATA)
        shared = ReplicationState(
            self.id,
            manager.incarnation_tracker.incarnation,
            image,
            lease=self.lease,
            peer_restarts=restarts,
            admit=self.disk.reserve.admit if world.reports_disks else lambda size: True,
            write_refused=lambda error: None,
            limits=LIMITS,
        )
        self.engine = self.engine_class(shared, self.now())
        self.state = UP
        assigned = self._assigned_partitions(image)
        removable = reconcile(self._partitions_on_disk(), manager.logs, image, {}, self.id).delete
        for partition in [identity.partition_id for identity in self._partitions_on_disk()]:
            if image.partition(partition) is None:
                manager.remove(partition)
            elif partition in removable:
                self._schedule_deletion(partition)
            else:
                assert partition in assigned, f"A7: {self.id} has no evidence for deleting {partition}"
        flushed = [p for p, log in manager.logs.items() if not needs_unflushed_marker(log.config.flush_policy)]
        stale = [p for p in flushed if p in manager.incarnation_tracker.unflushed.partitions]
        for partition in stale:
            manager.logs[partition].sync()
        manager.unmark_unflushed(stale)
        for partition, (topic, config) in assigned.items():
            if partition in self.offline:
                self._replace_damaged(partition, topic, config)
            elif partition not in manager.logs:
                self._create(partition, topic, config)
            else:
                self._add(partition, config)
        world.oracle.registered(self)

    def _assigned_partitions(self, image: MetadataImage) -> dict[PartitionId, tuple[str, TopicConfig]]:
        return {
            state.id: (topic.name, self._config(topic))
            for topic in image.topics_by_id.values()
            for state in topic.partitions
            if self.id in state.replicas
        }

    def _replace_damaged(self, partition: PartitionId, topic: str, config: TopicConfig) -> None:
        """Replace a damaged replica once it has left the ISR and ELR (S4, M1). A sole replica needs an operator."""
        state = self.image.partition(partition)
        assert state is not None and self.manager is not None
        if self.id in state.isr or self.id in state.elr:
            return
        if state.is_sole_replica(self.id) and not self.world.healing:
            return
        self.world.oracle.record_losses(self, partition, lambda m=self.manager: m.set_aside(partition))
        self.offline.discard(partition)
        self.world.damaged.discard((self.id, partition))
        self._create(partition, topic, config)

    def _create(self, partition: PartitionId, topic: str, config: TopicConfig) -> None:
        identity = PartitionIdentity(CLUSTER, partition.topic_id, topic, partition.partition)
        assert self.manager is not None
        if not self._is_assigned(partition) or partition in self.manager.logs:
            return
        try:
            self.manager.create(identity, config)
        except StorageFull:
            self.enqueue(partition, lambda: self._create_if_missing(partition), 0.5)
            return
        self._add(partition, config)

    def _is_assigned(self, partition: PartitionId) -> bool:
        state = self.image.partition(partition)
        return state is not None and self.id in state.replicas and partition not in self.reassigned_away

    def _schedule_deletion(self, partition: PartitionId) -> None:
        self.offline.discard(partition)
        if partition not in self.reassigned_away:
            self.reassigned_away.add(partition)
            self.enqueue(partition, lambda: self._delete_reassigned(partition))

    def _delete_reassigned(self, partition: PartitionId) -> None:
        assert self.manager is not None
        self.world.oracle.deletes(self, partition)
        try:
            self.manager.remove(partition)
        except StorageFull:
            self.enqueue(partition, lambda: self._delete_reassigned(partition), 0.5)
            return
        self.world.damaged.discard((self.id, partition))
        self.reassigned_away.discard(partition)
        self._create_if_missing(partition)

    def _create_if_missing(self, partition: PartitionId) -> None:
        topic = self.image.topic_by_id(partition.topic_id)
        if topic is not None and self.manager is not None and partition not in self.manager.logs:
            self._create(partition, topic.name, self._config(topic))

    def _add(self, partition: PartitionId, config: TopicConfig) -> None:
        topic = self.image.topic_by_id(partition.topic_id)
        state = self.image.partition(partition)
        if topic is None or state is None or self.engine is None or self.manager is None:
            return
        log = self.manager.logs[partition]
        self.engine.add(log, state, self.image.min_insync(state), self.now())
        self.engine.configure(partition, config, self.now())
        self.flush_outputs()

    # -- metadata ---------------------------------------------------------------------------------------------

    def apply_next(self, process_number: int) -> None:
        """Apply the next committed command, if any, and schedule the next call."""
        world = self.world
        if process_number != self.process_number or self.state == DOWN:
            return
        wait = 0.004 * (0.2 + world.rng.expovariate(1.0))
        due = self.applied < len(world.consensus.committed) and world.now >= self.metadata_stalled_until
        if due and world.in_majority(self.id):
            outcome = world.consensus.committed[self.applied]
            self.applied += 1
            world.count("apply")
            self.apply(outcome)
            if self.applied < len(world.consensus.committed):
                world.after(wait, self.apply_next, process_number)
                return
        world.waiting_for_metadata[self.id] = process_number
        if world.now < self.metadata_stalled_until:
            world.after(self.metadata_stalled_until - world.now, self.apply_next, process_number)

    def apply(self, outcome: Outcome) -> None:
        self.changed(outcome.before, outcome.after, outcome.records)

    def changed(self, before: MetadataImage, after: MetadataImage, records: Sequence[Record] | None) -> None:
        """Handle new metadata, from one command or, if `records` is None, from the Raft leader's snapshot."""
        self.image = after
        if self.state == STARTING:
            self._register()
            self.flush_outputs()
            return
        known = after.brokers.get(self.id)
        assert self.engine is not None and self.manager is not None
        if known is not None and known.incarnation > self.engine.shared.incarnation:
            raise AssertionError("B1: another process has registered as this broker")
        delta = delta_between(before, after, records).on_broker(self.id)
        self.engine.apply(after, delta, self.now())
        for placed in delta.deleted:
            self.engine.remove(placed.partition.id)
            self.offline.discard(placed.partition.id)
            self.enqueue(placed.partition.id, lambda p=placed.partition.id: self._remove(p))
        for placed in delta.created:
            partition, config = placed.partition.id, self._config(placed.topic)
            name = placed.topic.name
            self.enqueue(partition, lambda p=partition, n=name, c=config: self._created(p, n, c))
        for topic in delta.reconfigured:
            for state in topic.partitions:
                self.engine.configure(state.id, self._config(topic), self.now())
        for moved in delta.changed:
            if self.id not in moved.after.replicas:
                self._schedule_deletion(moved.after.id)
            elif self.id not in moved.before.replicas:
                self.enqueue(moved.after.id, lambda p=moved.after.id: self._create_if_missing(p))
            elif moved.after.id in self.offline:
                self._replace_damaged(moved.after.id, moved.topic.name, self._config(moved.topic))
        self.flush_outputs()

    def _created(self, partition: PartitionId, name: str, config: TopicConfig) -> None:
        if self.image.partition(partition) is not None:
            self._create(partition, name, config)

    def _remove(self, partition: PartitionId) -> None:
        assert self.manager is not None
        try:
            self.manager.remove(partition)
        except StorageFull:
            self.enqueue(partition, lambda: self._remove(partition), 0.5)
        self.world.damaged.discard((self.id, partition))

    # -- steps ------------------------------------------------------------------------------------------------

    def flush_outputs(self) -> None:
        """Execute the outputs of the state machines."""
        world, engine = self.world, self.engine
        if engine is None:
            return
        pushing = len(engine.shared.out.partitions_to_push)
        engine.advance_rounds(self.now())
        if len(engine.shared.out.partitions_to_push) > pushing:
            world.count("round with waiting requests")
        outputs = engine.take(self.now())
        if outputs.fatal is not None:
            self.fatal(outputs.fatal)
            return
        for peer, frame in outputs.frames:
            world.send("frame", self.id, peer, frame)
        for partition, step in outputs.steps:
            if isinstance(step, Sync):
                world.after(world.io_delay(), self.run_sync, self.process_number, partition, step)
            else:
                self.enqueue(partition, lambda p=partition, s=step: self.run_step(p, s))
        for command in outputs.commands:
            world.propose(self.id, command)
        for response in outputs.outcomes:
            world.clients.on_response(self, response)

    def enqueue(self, partition: PartitionId, job: Callable[[], None], delay: float = 0.0) -> None:
        """Queue a job. The jobs of one partition run in order, each after an I/O delay."""
        queue = self.queues.setdefault(partition, deque())
        queue.append(job)
        if len(queue) == 1:
            self.world.after(delay + self.world.io_delay(), self.next_job, self.process_number, partition)

    def next_job(self, process_number: int, partition: PartitionId) -> None:
        if process_number != self.process_number or self.state == DOWN:
            return
        queue = self.queues[partition]
        self.world.count("io")
        job = queue.popleft()
        if queue:
            self.world.after(self.world.io_delay(), self.next_job, process_number, partition)
        job()
        self.flush_outputs()

    def run_step(self, partition: PartitionId, step: Step) -> None:
        assert self.manager is not None and self.engine is not None
        replica = self.engine.replicas.get(partition)
        if replica is None:
            return
        log = replica.store.log
        self.world.trace("step", self.id, partition, step)
        self.world.oracle.step_begins(self, partition, step)
        result = perform(log, self.manager, step, self.clock.wall_ms())
        self.world.oracle.step_ended(self, partition, step, result)
        self.engine.step_done(partition, step, result, self.now())

    def run_sync(self, process_number: int, partition: PartitionId, step: Sync) -> None:
        """Flush the log now, and report the completion after a delay."""
        if process_number != self.process_number or self.state == DOWN:
            return
        assert self.manager is not None
        log = self.manager.logs.get(partition)
        if log is None:
            return
        self.world.count("io")
        result = perform(log, self.manager, step, self.clock.wall_ms())
        self.world.after(self.flush_delay(), self.sync_done, process_number, partition, step, result)

    def flush_delay(self) -> float:
        delay_factor = self.world.rng.choices((0.5, 30, 500), (90, 7, 3))[0]
        return min(delay_factor * self.world.io_delay(), 1.0)

    def sync_done(self, process_number: int, partition: PartitionId, step: Sync, result: Any) -> None:
        if process_number != self.process_number or self.state == DOWN or self.engine is None:
            return
        replica = self.engine.replicas.get(partition)
        if replica is not None and replica.store.syncing is not step:
            return  # the flush belongs to a replica that was reassigned away
        self.engine.step_done(partition, step, result, self.now())
        self.flush_outputs()

    # -- messages and time --------------------------------------------------------------------------------------

    def receive(self, kind: str, sender: int, content: Any) -> None:
        if kind == "heartbeat":
            self._on_heartbeat(sender, content)
        elif kind == "heartbeat response":
            if self.lease is not None and content[0] == self.process_number:
                self.lease.acknowledged(content[1])
        elif self.engine is not None and self.state == UP:
            self.engine.received(content, self.now())
            self.flush_outputs()

    def _on_heartbeat(self, sender: int, content: Any) -> None:
        process_number, heartbeat = content
        if self.sessions is not None and self.leads_raft():
            self.sessions.record_heartbeat(sender, heartbeat, self.world.now)
            if sender == self.id:
                self.receive("heartbeat response", sender, (process_number, heartbeat.number))
            else:
                self.world.send("heartbeat response", self.id, sender, (process_number, heartbeat.number))

    def raft_leader(self) -> int | None:
        """Return the Raft leader as known to this broker."""
        return self.world.consensus.leader

    def leads_raft(self) -> bool:
        """Return whether this broker is certain to be the Raft leader now (RF10)."""
        return self.world.consensus.leader == self.id and self.world.in_majority(self.id)

    def hand_over_controller(self, reporter: DiskReporter) -> None:
        """B6. The ideal log needs no disk, so its leader stays."""

    def tick(self, process_number: int) -> None:
        world = self.world
        if process_number != self.process_number or self.state == DOWN:
            return
        world.after(0.05, self.tick, process_number)
        if self.state == STARTING:
            self._register()
        leader = self.raft_leader()
        self._check_sessions(leader)
        if self.state == UP:
            assert self.lease is not None and self.engine is not None
            heartbeat = self.lease.next_heartbeat(world.now, self.applied)
            if heartbeat is not None and leader is not None:
                if leader == self.id:
                    self._on_heartbeat(self.id, (process_number, heartbeat))
                else:
                    world.send("heartbeat", self.id, leader, (process_number, heartbeat))
            self.engine.tick(self.now())
            self.flush_outputs()
            self._expire()
            self._save_peer_digests()
            if self.disk is not None:
                self.disk.tick()
            if self.clean_stop_at is not None and world.now >= self.clean_stop_at:
                world.clean_stop(self)

    def _save_peer_digests(self) -> None:
        if self.engine is not None and (restarts := self.engine.shared.peer_restarts).unsaved:
            with suppress(StorageFull, StorageFailed):
                self.manager.record_peer_digests(restarts.digests)
                restarts.unsaved = False

    def _expire(self) -> None:
        """Expire idle producers once a second (P4)."""
        if self.manager is not None and self.world.now >= self.expired_at + 1.0:
            self.expired_at = self.world.now
            for log in self.manager.logs.values():
                log.expire_producers()

    def check_links(self) -> Collection[int]:
        """Return the brokers that must not be fenced (B8). The ideal log has no port, so there are none."""
        return ()

    def _check_sessions(self, leader: int | None) -> None:
        world, spared = self.world, self.check_links()
        if leader != self.id:
            self.sessions = None
            return
        if self.sessions is None:
            self.sessions = self.sessions_class(self.id, world.now)
        for command in self.sessions.tick(self.image, world.now, spared):
            world.propose(self.id, command)

    # -- shutdown -----------------------------------------------------------------------------------------------

    def fatal(self, error: FlyqError) -> None:
        """End the process, after durably recording that it may have lost data (S3)."""
        self.world.trace("fatal", self.id, error.message)
        if not isinstance(error, StorageFailed) or "below the high watermark" in error.message or "I8" in error.message:
            raise AssertionError(f"broker {self.id} stopped with a fatal error: {error.message}")
        assert self.manager is not None
        self.fs.heal()
        self.world.oracle.flush_failed(self)
        mark_untrusted_replicas(self.manager.logs, self.engine.replicas if self.engine else {}, self.manager)
        self.world.die(self, power=False)

    def stop(self) -> None:
        """Discard the state of the process."""
        self.state = DOWN
        self.process_number += 1
        self.engine = self.sessions = self.registration = self.manager = self.disk = None
        self.queues = {}
        self.reassigned_away = set()
        self.clean_stop_at = None

    def log(self, partition: PartitionId) -> Log | None:
        return self.manager.logs.get(partition) if self.manager is not None else None
