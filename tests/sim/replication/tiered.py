"""Tiered topics in the replication simulation (U2 to U7, U9, U12, U15, U18).

Brokers run `TieredLeader` and the metadata commands. This module models their asynchronous driver, and a store whose
requests take effect late, or although they have failed. The oracle compares objects with the committed batches.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any
from unittest.mock import patch

from flyq.metadata.commands.commands import (
    AlterTopicConfigs,
    Command,
    DropReplica,
    FenceBroker,
    PartitionAtEpoch,
    UncleanRecover,
)
from flyq.metadata.commands.remote_commands import (
    AddRemoteObject,
    DropRemoteLog,
    OpenRemoteLog,
    RaiseRemoteStart,
    RecordRemoteStore,
    RemoteLogCommand,
)
from flyq.metadata.machine import Outcome
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import CorruptLog, LeaseExpired, NotReady, StorageFull
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteLog, RemoteObject, object_end, object_name
from flyq.model.settings.tiered_config import DELETE_ON_DISABLE, LOCAL_RETENTION_BYTES, REMOTE_STORAGE, is_tiered
from flyq.records.header import parse_header
from flyq.remote import checked_store, eviction, planner
from flyq.remote.eviction import Eviction, Reason, StoreStatus
from flyq.remote.upload import TooLittle
from flyq.replica.core.leader import Leader
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.core.steps import MoveStart, Step
from flyq.replica.tiering.leader import TieredLeader
from tests.sim.replication.clients import Clients
from tests.sim.replication.faults import Faults
from tests.sim.replication.ledger import Batch
from tests.sim.replication.node import UP, Node
from tests.sim.replication.oracle import Oracle
from tests.sim.replication.producers import Request
from tests.sim.replication.replica_views import split
from tests.sim.replication.world import World

OBJECT_BYTES = 700
RETRY_SECONDS = 0.2
LISTING_SECONDS = 1.0


@contextmanager
def small_objects() -> Iterator[None]:
    with (
        patch.multiple(planner, OBJECT_BYTES=OBJECT_BYTES, MIN_REMAINDER_BYTES=200),
        patch.multiple(eviction, STEP_OBJECTS=3),
    ):
        yield


def is_gated(node: Node, partition: PartitionId) -> bool:
    """Return whether the broker refuses clients because of U12."""
    remote, log = node.image.remote_log(partition), node.log(partition)
    return remote is not None and log is not None and planner.would_reuse_offsets(log, remote)


class Store:
    """`objects` holds the batches of each object by name, and `uploaded` its bytes.

    Both include the `lost` objects for the oracle. Those stay lost after the faults have ended.
    """

    def __init__(self, world: TieredWorld) -> None:
        self._world = world
        self.objects: dict[str, list[Batch]] = {}
        self.uploaded: dict[str, bytes] = {}
        self.lost: set[str] = set()
        self.failure_rate = 0.0
        self.delay = 0.01

    def request(self, effect: Any, *args: Any) -> tuple[float, bool]:
        """Return when the response arrives, and whether it reports success. A failed request can take effect later."""
        world, rng = self._world, self._world.rng
        delay = 0.005 if world.healing else self.delay * rng.expovariate(1.0)
        succeeds = world.healing or rng.random() >= self.failure_rate
        if succeeds or rng.random() < 0.5:
            world.after(delay if succeeds else delay + rng.expovariate(1.0), effect, *args)
        return delay + 0.001, succeeds

    def put(self, name: str, batches: list[Batch]) -> None:
        self._world.count("io")
        assert name not in self.objects, f"U5: {name} is written twice"
        self.objects[name] = batches

    def replace(self, name: str, data: bytes) -> None:
        assert data == self.uploaded[name], f"U18: {name} is replaced with other bytes"
        self._world.counts["object repaired"] += name in self.lost
        self.lost.discard(name)

    def has(self, prefix: str, row: RemoteObject) -> bool:
        name = object_name(prefix, row)
        return name in self.objects and name not in self.lost

    def remove(self, name: str) -> None:
        if self.objects.pop(name, None) is not None:
            self._world.counts["object removed"] += 1
            for log in self._world.consensus.image.remote.logs.values():
                assert name not in {object_name(log.prefix, row) for row in log.objects()}, f"U9: {name} is needed"

    def names(self, prefix: str) -> list[str]:
        return [name for name in self.objects if name.startswith(f"{prefix}/")]


class _LedPartition:
    def __init__(self, leader: TieredLeader) -> None:
        self.leader = leader
        self.propose_at = self.remove_at = self.repair_at = self.list_at = 0.0
        self.sending: list[AddRemoteObject] = []
        self.is_confirming = False
        self.lost: set[RemoteObject] = set()


class TieredNode(Node):
    world: TieredWorld

    def __init__(self, world: World, node_id: int, seed: int) -> None:
        super().__init__(world, node_id, seed)
        self.led: dict[PartitionId, _LedPartition] = {}
        self.disk_low = False
        self._retired_at = 0.0

    def stop(self) -> None:
        super().stop()
        self.led = {}

    def tick(self, process_number: int) -> None:
        super().tick(process_number)
        if process_number != self.process_number or self.state != UP or self.engine is None:
            return
        for partition, replica in list(self.engine.replicas.items()):
            if isinstance(replica.role, Leader) and replica.store.log.config.tiered:
                if partition not in self.led or not self.led[partition].leader.is_current:
                    self.led[partition] = _LedPartition(TieredLeader(self.engine, replica, self.world.rng.getrandbits))
                self._visit(partition, self.led[partition])
        if self.leads_raft() and self.world.now >= self._retired_at:
            self._retired_at = self.world.now + RETRY_SECONDS
            for partition, prefix in sorted(self.image.remote.retired.items()):
                if not self._remove_deleted(prefix, None):
                    self.world.propose(self.id, DropRemoteLog(*partition, prefix))
        self.flush_outputs()

    def _visit(self, partition: PartitionId, led: _LedPartition) -> None:
        world = self.world
        try:
            command = led.leader.advance(self.now(), self.disk_low)
        except (LeaseExpired, StorageFull):
            return
        if command is not None and world.now >= led.propose_at:
            led.propose_at = world.now + RETRY_SECONDS
            world.oracle.decided(self, partition, command)
            world.propose(self.id, command)
        shortfalls = {node.id: OBJECT_BYTES for node in world.nodes.values() if node.disk_low}
        offsets = eviction.share_shortfalls(shortfalls, [led.leader.evictable(self.now(), led.lost)])
        # A demand inside an object, as after a change of the leader, would otherwise be rare.
        led.leader.low_disk_offset = max(0, offsets.get(partition, 0) - world.steps % 2)
        if not led.is_confirming:
            self._confirm(partition, led)
        if world.now >= led.repair_at:
            led.repair_at = world.now + RETRY_SECONDS
            self._repair(partition, led)
        if len(led.sending) < 3:
            self._upload(partition, led)
        if (remote := led.leader.remote) is not None and world.now >= led.remove_at:
            led.remove_at = world.now + RETRY_SECONDS
            self._remove_deleted(remote.prefix, remote.start)

    def next_eviction(self, led: _LedPartition) -> Eviction:
        return led.leader.next_eviction(self.now(), self.disk_low, StoreStatus.AVAILABLE, led.lost)

    def _confirm(self, partition: PartitionId, led: _LedPartition) -> None:
        world, store = self.world, self.world.store
        if not (due := self.next_eviction(led)).reason.evicts:
            return
        lost = {row for row in due.rows if not store.has(due.prefix, row)}
        delay, succeeded = store.request(lambda: None)
        led.is_confirming = True
        world.after(delay, self._evict, self.process_number, partition, led, due, lost if succeeded else None)

    def _evict(
        self,
        process_number: int,
        partition: PartitionId,
        led: _LedPartition,
        due: Eviction,
        lost: set[RemoteObject] | None,
    ) -> None:
        """`lost` is None if a request has failed."""
        led.is_confirming = False
        if process_number != self.process_number or self.state != UP or lost is None:
            return
        led.lost |= lost
        self.world.counts["eviction refused"] += bool(lost)
        if not lost:
            confirmed = self.world.oracle.confirmed.setdefault((self.id, partition), set())
            confirmed.update(object_name(due.prefix, row) for row in due.rows)
            led.leader.evict(due, self.next_eviction(led), self.now())
            self.flush_outputs()

    def _repair(self, partition: PartitionId, led: _LedPartition) -> None:
        """Repairs are repeated until a listing finds the object, so they overlap each other, and later leaders."""
        world, store, remote = self.world, self.world.store, led.leader.remote
        if remote is None:
            return
        if world.now >= led.list_at:
            led.list_at = world.now + LISTING_SECONDS
            led.lost = {row for row in remote.objects() if not row.missing and not store.has(remote.prefix, row)}
        if (job := led.leader.next_repair(led.lost)) is not None:
            try:
                rebuilt = job.read()
            except CorruptLog as error:
                self.engine.require_replica(partition).damaged(error, self.now())
                return
            if rebuilt is None:
                led.leader.not_rebuildable.add(job.row)
            else:
                store.request(store.replace, object_name(job.prefix, job.row), bytes(rebuilt.data))
        if world.healing and (row := led.leader.blocking_object(led.lost)) is not None:
            world.oracle.gives_up(self, partition, remote, row)
            world.propose(self.id, led.leader.deletion(remote, row.end))  # as health advises the operator

    def _remove_deleted(self, prefix: str, start: int | None) -> bool:
        store = self.world.store
        names = checked_store.deleted_objects(prefix, store.names(prefix), start)
        for name in names:
            store.request(store.remove, name)
        return bool(names)

    def _upload(self, partition: PartitionId, led: _LedPartition) -> None:
        if (job := led.leader.next_upload(self.now(), self.disk_low, led.sending)) is None:
            return
        assert self.engine is not None
        try:
            encoded = job.read()
        except CorruptLog as error:
            self.engine.require_replica(partition).damaged(error, self.now())
            return
        if isinstance(encoded, TooLittle):
            job.too_little(*encoded)
            return
        command, store = led.leader.addition(job.remote, encoded, self.now()), self.world.store
        name = object_name(command.prefix, RemoteObject(*command.row))
        delay, succeeded = store.request(store.put, name, list(split(encoded.data[: encoded.size])))
        led.sending.append(command)
        store.uploaded[name] = bytes(encoded.data)
        self.world.after(delay, self._record, self.process_number, led, command, succeeded)

    def _record(self, process_number: int, led: _LedPartition, command: AddRemoteObject, proposes: bool) -> None:
        """The first proposal is made even if it is out of date, as one that is delayed would be."""
        if process_number != self.process_number:
            return
        if proposes:
            self.world.propose(self.id, command)
            self.world.after(0.05, self._repeat, process_number, led, command)
        else:
            led.sending.remove(command)

    def _repeat(self, process_number: int, led: _LedPartition, command: AddRemoteObject) -> None:
        self._record(process_number, led, command, command is not led.sending[0] or led.leader.can_record(command))


class TieredClients(Clients):
    world: TieredWorld

    def deliver(self, node: Node, request: Request) -> None:
        if node.paused_until <= self.world.now and is_gated(node, request.partition):
            self.world.counts["refused by U12"] += 1
        else:
            super().deliver(node, request)

    def on_response(self, node: Node, response: WriteOutcome) -> None:
        if response.request is None:
            self.world.counts["hole appended"] += response.error is None
        else:
            super().on_response(node, response)

    def _fetch(self, node: Node, partition: PartitionId, leader: Leader, log: Any) -> None:
        if is_gated(node, partition):
            raise NotReady
        super()._fetch(node, partition, leader, log)

    def delete_at(self, node: Node, partition: PartitionId, everything: bool = False) -> None:
        topic, log = node.image.topic_by_id(partition.topic_id), node.log(partition)
        if topic is None or log is None or not (is_tiered(topic.configs) or log.config.tiered):
            super().delete_at(node, partition, everything)
            return
        assert isinstance(node, TieredNode)
        led, remote = node.led.get(partition), node.image.remote_log(partition)
        if led and led.leader.is_current and remote and not is_gated(node, partition):
            start = self.world.rng.randint(remote.start, max(remote.start, log.high_watermark))
            self.world.propose(node.id, led.leader.deletion(remote, start))


class TieredOracle(Oracle):
    world: TieredWorld

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.untiered_starts: dict[PartitionId, dict[str | None, int]] = {}
        """By the prefix that a leader knew, the highest local start that it has set."""
        self.confirmed: dict[tuple[int, PartitionId], set[str]] = {}
        """The objects that each broker has found in the store."""
        self._checked_starts: dict[PartitionId, int] = {}

    def decided(self, node: Node, partition: PartitionId, command: Command) -> None:
        """Check a leader's decision against the logs as they are now."""
        state, log = node.image.partition(partition), node.log(partition)
        if state is None or log is None or state != self.world.consensus.image.partition(partition):
            return
        if isinstance(command, OpenRemoteLog):
            for broker in state.isr:
                other = self.world.nodes[broker]
                if other.state == UP and (replica := other.log(partition)) is not None:
                    start = min(replica.log_start_offset, log.log_end_offset)
                    assert command.start >= start, f"U2: {command} is below the log start {start} of broker {broker}"
        elif isinstance(command, RaiseRemoteStart) and log.log_start_offset > node.image.remote_log(partition).end:
            assert command.start <= self._earlier_start(partition, command.prefix), f"U2: {command} was not deleted"
            self.world.counts["deletion repeated"] += 1
        elif isinstance(command, RaiseRemoteStart) and not (view := self.observe(node, partition)).damaged:
            remote = node.image.remote_log(partition)
            kept = sum(row.size for row in remote.objects(command.start))
            kept += sum(len(b.data) for b in view.by_base.values() if b.end > max(remote.end, command.start))
            assert kept >= log.config.retention_bytes >= 0, f"U7: {command} keeps only {kept} bytes"
            self.world.counts["expired"] += 1

    def gives_up(self, node: Node, partition: PartitionId, remote: RemoteLog, row: RemoteObject) -> None:
        """Check that the leader really lacks a batch of an object that it cannot upload again."""
        self.world.counts["object given up"] += 1
        is_partly_gone = row.base < max(remote.start, node.log(partition).log_start_offset, self._start_of(partition))
        if not is_partly_gone and not (view := self.observe(node, partition)).damaged:
            batches = self.world.store.objects[object_name(remote.prefix, row)]
            assert any(view.by_base.get(batch.base) != batch for batch in batches), f"U18: {row} is on the disk"

    def _start_of(self, partition: PartitionId) -> int:
        return self._checked_starts.get(partition, 0)

    def _earlier_start(self, partition: PartitionId, prefix: str) -> int:
        """Return the highest local start that a leader has set before it knew the remote log with this prefix."""
        starts = self.untiered_starts.get(partition, {})
        return max((start for known, start in starts.items() if known != prefix), default=0)

    def step_begins(self, node: Node, partition: PartitionId, step: Step) -> None:
        super().step_begins(node, partition, step)
        replica = node.engine.replicas[partition]
        is_own = isinstance(step, MoveStart) and step.fingerprint < 0
        if not is_own or self.histories[partition].leaders.get(step.leader_epoch) != node.id:
            return
        remote = node.image.remote_log(partition) if replica.store.log.config.tiered else None
        starts, prefix = self.untiered_starts.setdefault(partition, {}), remote and remote.prefix
        starts[prefix] = max(starts.get(prefix, 0), step.offset)
        if remote is not None:
            assert step.offset <= remote.end, f"U6: broker {node.id} evicts {partition} to {step.offset} > {remote.end}"
            self._check_confirmed(node, partition, remote, step)
            self.world.counts["evicted"] += 1

    def _check_confirmed(self, node: Node, partition: PartitionId, remote: RemoteLog, step: MoveStart) -> None:
        """A start that an earlier leader has set, and that this one adopts (L16), needs no second confirmation."""
        log, confirmed = node.log(partition), self.confirmed.get((node.id, partition), ())
        start = max(log.log_start_offset, remote.start, self._start_of(partition))
        self._checked_starts[partition] = max(start, step.offset)
        if step.offset > start and (row := remote.object_at(step.offset)) is not None:
            assert row.base == step.offset, f"U15: broker {node.id} evicts a part of {row}"
        for batch in self.observe(node, partition).by_base.values():
            if start < batch.end <= step.offset and not parse_header(batch.data).is_hole:
                name = object_name(remote.prefix, remote.object_at(batch.end - 1))
                assert name in confirmed, f"U15: broker {node.id} evicts {name} without a confirmation"

    def committed(self, outcome: Outcome) -> None:
        super().committed(outcome)
        before, after = outcome.before.remote, outcome.after.remote
        for partition in sorted(after.logs.changed_keys(before.logs)):
            old, new = before.logs.get(partition), after.logs.get(partition)
            if new is None:
                topic = outcome.after.topic_by_id(partition.topic_id)
                assert topic is None or not is_tiered(topic.configs), f"U9: {partition} has lost its remote log"
                assert after.retired.get(partition) == old.prefix, f"U9: {old.prefix} is forgotten"
            elif old is not None:
                assert new.prefix == old.prefix and new.start >= old.start and new.end >= old.end, f"U7: {old}, {new}"
                if (new.start, new.skipped_to) == (old.start, old.skipped_to):
                    self._check_object(partition, old, new)

    def _check_object(self, partition: PartitionId, old: RemoteLog, new: RemoteLog) -> None:
        history, row = self.histories[partition], [*new.objects()][-1]
        assert row.base == old.end, f"U5: {row} does not continue at {old.end}"
        if row.missing:
            # Without a forced recovery, a leader must have lost its role before it could repeat a deletion (U2).
            earlier = self._earlier_start(partition, new.prefix)
            assert row.end <= earlier, f"U6: offsets {row.base} to {row.end} of {partition} are in neither tier"
            self.world.counts["missing after opening"] += 1
            return
        batches = self.world.store.objects.get(object_name(new.prefix, row))
        assert batches, f"U5: {row} of {partition} is recorded, but is not in the store"
        assert batches[0].base <= row.base < batches[0].end and batches[-1].end == row.end, f"U3: {row}"
        assert all(a.end == b.base for a, b in pairwise(batches)), f"U3: {row} has a gap"
        assert batches[0].epoch >= old.epoch_at(old.end - 1), f"U12: the leader epoch of {partition} falls at {row}"
        self.world.counts["uploaded"] += 1
        if parse_header(batches[0].data).is_hole and batches[0].epoch < history.recovery_epoch:
            self.world.counts["stale tail"] += 1
            return
        for batch in batches if not history.unchecked else ():
            assert new.epoch_at(batch.end - 1) == batch.epoch, f"U8: {new.epochs} lacks the epoch of {batch.base}"
            known = self._batch_of(history, batch.base)
            assert batch.end <= history.end and known in (batch, None), (
                f"U3: {row} of {partition} has the uncommitted offset {batch.base}"
            )

    def uploaded_at(self, remote: RemoteLog | None, offset: int) -> Batch | None:
        row = remote and remote.object_at(offset)
        batches = self.world.store.objects[object_name(remote.prefix, row)] if row and not row.missing else ()
        return next((batch for batch in batches if batch.base <= offset < batch.end), None)

    def read(self, partition: PartitionId, offset: int, data: Any, up_to: int) -> None:
        super().read(partition, offset, data, up_to)
        remote = self.world.consensus.image.remote_log(partition)
        for batch in split(data):
            assert self.uploaded_at(remote, batch.base) in (batch, None), f"U12: the tiers differ at {batch.base}"

    def acknowledged(self, node: Node, partition: PartitionId, request: Any, base: int, end: int, value: bytes) -> None:
        super().acknowledged(node, partition, request, base, end, value)
        is_current = node.image.partition(partition).leader_epoch >= self.histories[partition].recovery_epoch
        uploaded = self.uploaded_at(self.world.consensus.image.remote_log(partition), base)
        if is_current and uploaded is not None:
            assert value in uploaded.data, f"U12: {request} has reused offset {base}"


class TieredWorld(World):
    oracle_class = TieredOracle
    clients_class = TieredClients
    oracle: TieredOracle

    def __init__(self, seed: int, brokers: int) -> None:
        super().__init__(seed, brokers, TieredNode)
        self.store = Store(self)
        self.remote_commands: list[Command] = []
        self.holds_additions = False

    def propose(self, node_id: int, command: Command) -> None:
        if isinstance(command, OpenRemoteLog | RemoteLogCommand | DropRemoteLog):
            self.remote_commands.append(command)
        if not (self.holds_additions and isinstance(command, AddRemoteObject)):
            super().propose(node_id, command)


class TieredFaults(Faults):
    world: TieredWorld

    def __init__(self, world: TieredWorld) -> None:
        super().__init__(world)
        self.add_frequent(self.change_store_quality)
        self.add_frequent(self.lose_object)
        for kind in (self.lower_disk, self.toggle_tiering, self.repeat_command, self.power_cut_many):
            if self.rng.random() < 0.5:
                self.add_frequent(kind)

    def create_topic(self) -> None:
        if not self.world.consensus.image.remote.store_id:
            self.world.apply_command(RecordRemoteStore("0" * 32))
        super().create_topic()

    def extra_configs(self) -> dict[str, str]:
        rng = self.rng
        return {
            REMOTE_STORAGE: rng.choice(("true", "true", "true", "false")),
            DELETE_ON_DISABLE: "true",
            LOCAL_RETENTION_BYTES: rng.choice(("0", "2000", "-2")),
            "retention.ms": "-1",
            "retention.bytes": rng.choice(("-1", "2000", "6000")),
        }

    def change_store_quality(self) -> None:
        self.world.store.failure_rate = self.rng.choice((0, 0, 0.3, 1))
        self.world.store.delay = self.rng.choice((0.01, 0.1, 1.0))

    def lose_object(self) -> None:
        """Some objects return, as from a bucket's versions."""
        store = self.world.store
        if names := list(store.objects)[-5:]:
            store.lost.add(name := self.rng.choice(names))
            if self.rng.random() < 0.3:
                self.world.after(self.rng.expovariate(1.0), store.lost.discard, name)

    def lower_disk(self) -> None:
        if isinstance(node := self.any_node(), TieredNode):
            node.disk_low = self.rng.random() < 0.8

    def toggle_tiering(self) -> None:
        if state := self.any_partition():
            value = self.rng.choice(("true", "true", "false"))
            self.world.propose(0, AlterTopicConfigs(state.topic_id, {REMOTE_STORAGE: value}))

    def repeat_command(self) -> None:
        if self.world.remote_commands:
            self.world.commit(0, self.rng.choice(self.world.remote_commands[-10:]))

    def recover_former_leader(self) -> None:
        """In a healed cluster, depose a leader with a tail, let its successor upload, and lose the others (U12)."""
        world, rng = self.world, self.rng
        states = [s for s in self._states() if len(s.isr) > 1 and world.consensus.image.remote_log(s.id)]
        if not states or world.oracle.histories[(state := rng.choice(states)).id].unchecked:
            return
        node, image = world.nodes[state.leader], world.consensus.image
        world.apply_command(AlterTopicConfigs(state.topic_id, {"min.insync.replicas": "1"}))
        others = [broker for broker in state.replicas if broker != node.id]
        world.network.cut.update(pair for broker in others for pair in ((broker, node.id), (node.id, broker)))
        self._write(state.id, rng.choice((0, 5, 60)))
        world.apply_command(FenceBroker(node.id, image.brokers[node.id].incarnation))
        self._write(state.id, 12)
        self.lose_object()
        world.holds_additions = True
        self._write(state.id, 12)
        for broker in others:
            partitions = [PartitionAtEpoch(*state.id, world.consensus.image.partition(state.id).leader_epoch)]
            world.apply_command(DropReplica(broker, image.brokers[broker].incarnation, partitions))
        world.network.cut.clear()
        world.run_until(world.now + 3.0, lambda: node.id not in world.consensus.image.fenced)
        now = world.consensus.image.partition(state.id)
        epochs, incarnation = (now.leader_epoch, now.partition_epoch), image.brokers[node.id].incarnation
        late = world.remote_commands[-3:]
        world.apply_command(UncleanRecover(*state.id, *epochs, node.id, incarnation, "sim", "test"))
        world.holds_additions = rng.random() < 0.5
        self._write(state.id, 20)
        for command in late:
            world.apply_command(command)
        world.holds_additions = False
        self._write(state.id, 20)
        self.heal()

    def _write(self, partition: PartitionId, count: int) -> None:
        world = self.world
        world.run_until(world.now + 0.1)
        for _ in range(count):
            if (leader := world.consensus.image.partition(partition).leader) is not None:
                world.clients.produce_at(world.nodes[leader], partition)
                world.clients.producers.act(world.nodes[leader], partition)
                world.clients.producers.repeat(world.nodes[leader], partition)
            world.clients.fetch()
            world.run_until(world.now + 0.005)
        world.run_until(world.now + 0.1)

    def convergence_problems(self) -> list[Any]:
        world, problems = self.world, super().convergence_problems()
        image = world.consensus.image
        problems += [("retired", prefix) for prefix in image.remote.retired.values()]
        for state in self._states() if not problems else ():
            if world.oracle.histories[state.id].unchecked or not is_tiered(image.topics_by_id[state.topic_id].configs):
                continue
            node, remote = world.nodes[state.leader], image.remote_log(state.id)
            log = node.log(state.id)
            if remote is None or is_gated(node, state.id) or not remote.start <= log.log_start_offset <= remote.end:
                problems.append((state.id, remote))
                continue
            unsent = [b for b in world.oracle.observe(node, state.id).by_base.values() if b.base >= remote.end]
            if sum(len(batch.data) for batch in unsent) >= OBJECT_BYTES:
                problems.append((state.id, "U4: uploads have stopped"))
            if (led := node.led.get(state.id)) and node.next_eviction(led).reason is not Reason.NOT_DUE:
                problems.append((state.id, "U15: evictions have stopped"))
            local = [row for row in remote.objects(log.log_start_offset) if not row.missing]
            if not all(world.store.has(remote.prefix, row) for row in local):
                problems.append((state.id, "U18: an object with local records stays lost"))
            if any(object_end(remote.prefix, name) <= remote.start for name in world.store.names(remote.prefix)):
                problems.append((state.id, "U9: deleted objects remain"))
        return problems

    def check_final_state(self) -> None:
        """Also check that every acknowledged record from the log start on is in one of the tiers."""
        super().check_final_state()
        world, image = self.world, self.world.consensus.image
        assert decode_image(encode_image(image)) == image, "the snapshot differs from the metadata"
        for partition, remote in image.remote.logs.items():
            history = world.oracle.histories[partition]
            for request, (base, _, value) in history.acked.items() if not history.unchecked else ():
                if (uploaded := world.oracle.uploaded_at(remote, base)) is not None:
                    assert value in uploaded.data, f"I4: acknowledged {request} at {base} is not in the store"


def run_tiered(seed: int, steps: int) -> World:
    """Like `run_seed`, with tiered topics."""
    world = TieredWorld(seed, random.Random(seed).choice((3, 3, 3, 5, 1)))
    faults = TieredFaults(world)
    try:
        with small_objects(), world.clients.producers.patched_limits():
            faults.begin()
            world.run(steps)
            faults.heal()
            faults.recover_former_leader()
    except Exception as error:
        raise AssertionError(
            f"seed {seed} failed at step {world.steps}: {type(error).__name__}: {error}\n{world.format_trace(80)}\n"
            f"replay: python -m tests.sim.replication.run --first {seed} --seeds 1 --steps {steps} --tiered"
        ) from error
    return world
