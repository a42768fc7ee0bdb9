"""A simulated broker with its own Raft: the driver between the Raft machine, its disk, its peers and the metadata."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from flyq.metadata.commands.commands import Command, encode_command
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import StorageFailed, StorageFull
from flyq.model.limits import RAFT_DISK_MARGIN
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import (
    Event,
    IncarnationSeen,
    NoteCommit,
    Propose,
    Ready,
    Received,
    Role,
    SnapshotData,
    SnapshotTaken,
    Stalled,
    Tick,
    TransferRequest,
)
from flyq.raft.messages import Append, Message
from flyq.replica.liveness.disk_state import DiskReporter
from tests.sim.replication.consensus import CLUSTER
from tests.sim.replication.link_monitor import LinkMonitor
from tests.sim.replication.node import DOWN, STARTING, Node
from tests.sim.replication.raft_consensus import DIRECTORY, US, Member
from tests.support.replica.metadata import empty_machine
from tests.support.storage.sim_filesystem import SimFileSystem

if TYPE_CHECKING:
    from tests.sim.replication.raft_world import RaftWorld

TICK = 0.05
STALL_SECONDS = 0.2
DISK_FULL_RETRY_SECONDS = 0.2


class Proposal(NamedTuple):
    """A command in flight to the Raft leader. `proposer` 0 is an administrator, who retries after a failure."""

    proposer: int
    command: Command
    tries: int


class RaftBroker(Node):
    """A broker with real Raft. `applied` is the Raft log index of its metadata."""

    world: RaftWorld
    fs: SimFileSystem

    def __init__(self, world: RaftWorld, node_id: int, seed: int) -> None:
        super().__init__(world, node_id, seed)
        self.raft = Member(node_id, seed + 7, self.fs, world.settings.config(node_id))
        self.raft.initialise()
        self.metadata = empty_machine(CLUSTER)
        self.links = LinkMonitor(self)
        self.commit = 0
        self.restoring: SnapshotData | None = None
        self._applying = False
        self._due = 0.0
        self._tick_at = float("inf")

    # -- start and stop ---------------------------------------------------------------------------------------

    def start(self) -> None:
        self.links = LinkMonitor(self)
        super().start()
        assert self.manager is not None
        self.raft.incarnation = self.manager.incarnation_tracker.incarnation
        self.raft_turn()

    def load_metadata(self) -> None:
        """Load the snapshot, and apply the entries that are known to be committed."""
        raft, world = self.raft, self.world
        machine = raft.begin(world.microseconds())
        self.metadata = empty_machine(CLUSTER)
        self.applied, self.commit, self.restoring = 0, machine.commit, None
        self._applying, self._tick_at, self._due = False, float("inf"), world.now + TICK
        if machine.snapshot is not None:
            self._restore(machine.snapshot)
        for entry in machine.entries(self.applied + 1, machine.commit):
            self._apply_entry(entry)
        self.image = self.metadata.image
        self._check_metadata()

    def stop(self) -> None:
        super().stop()
        self.raft.stop()
        self.world.abandon_proposals(self.id)

    # -- metadata ---------------------------------------------------------------------------------------------

    def apply_next(self, process_number: int) -> None:
        """Restore a snapshot or apply one entry, and schedule the next call."""
        world = self.world
        if process_number != self.process_number or self.state == DOWN:
            return
        self._applying = False
        if world.now >= self.metadata_stalled_until:
            if self.restoring is not None:
                snapshot, self.restoring = self.restoring, None
                if snapshot.index > self.applied:
                    before = self.image
                    self._restore(snapshot)
                    world.trace("restored", self.id, snapshot.index)
                    world.counts[f"raft restored while {self.state}"] += 1
                    world.count("apply")
                    self._changed(before, None)
            elif self.applied < self.commit:
                self._apply_next_entry()
        if process_number == self.process_number and self.state != DOWN:
            self._apply_soon()

    def _apply_soon(self) -> None:
        if self._applying or (self.restoring is None and self.applied >= self.commit):
            return
        self._applying = True
        wait = 0.004 * (0.2 + self.world.rng.expovariate(1.0))
        self.world.after(max(wait, self.metadata_stalled_until - self.world.now), self.apply_next, self.process_number)

    def _apply_next_entry(self) -> None:
        machine, before = self.raft.machine, self.image
        assert machine is not None
        entries = machine.entries(self.applied + 1, self.applied + 1)
        assert entries, f"broker {self.id} does not hold entry {self.applied + 1}, and no snapshot is pending"
        records = self._apply_entry(entries[0])
        self.world.count("apply")
        self._changed(before, records)
        if self.raft.machine is machine:
            self._snapshot()

    def _apply_entry(self, entry: Entry) -> Any:
        records: Any = ()
        if entry.kind == KIND_COMMAND:
            records = self.metadata.apply(entry.index, entry.command).records
        self.applied = entry.index
        return records

    def _restore(self, snapshot: SnapshotData) -> None:
        self.metadata.restore(snapshot.body, snapshot.index)
        self.applied = snapshot.index

    def _check_metadata(self) -> None:
        """Check that the broker's metadata equals the committed metadata at its index (I11, R7)."""
        expected = self.world.consensus.image_at(self.applied)
        assert self.metadata.image == expected, f"I11: broker {self.id} has different metadata at {self.applied}"

    def _changed(self, before: MetadataImage, records: Any) -> None:
        self._check_metadata()
        after = self.metadata.image
        for broker in after.brokers.values():
            known = before.brokers.get(broker.broker_id)
            if broker.broker_id != self.id and (known is None or known.incarnation < broker.incarnation):
                self.raft_event(IncarnationSeen(broker.broker_id, broker.incarnation))
        self.changed(before, after, records)

    def _snapshot(self) -> None:
        raft = self.raft
        if self.applied - raft.snapshot_requested >= self.world.settings.snapshot_every and not raft.is_saving():
            raft.snapshot_requested = self.applied
            self.world.counts["raft snapshot"] += 1
            self.raft_event(SnapshotTaken(self.applied, self.metadata.snapshot()))

    # -- leadership -------------------------------------------------------------------------------------------

    def raft_leader(self) -> int | None:
        machine = self.raft.machine
        if machine is None or (machine.leader == self.id and not self.leads_raft()):
            return None
        return machine.leader

    def leads_raft(self) -> bool:
        machine = self.raft.machine
        return machine is not None and machine.has_lease(self.raft.clock(self.world.microseconds()))

    def successors(self) -> list[int]:
        """Return the voters that could take over, if this broker leads Raft."""
        machine = self.raft.machine
        followers = machine.progress.items() if machine is not None else ()
        return [node for node, progress in followers if not progress.rejoin and machine.peers[node].process_id]

    def hand_over_controller(self, reporter: DiskReporter) -> None:
        if (successor := reporter.successor(self.image, self.successors(), self.world.now)) is not None:
            self.world.counts["controller handover"] += 1
            self.raft_event(TransferRequest(successor))

    def check_links(self) -> Collection[int]:
        return self.links.check()

    # -- events -----------------------------------------------------------------------------------------------

    def tick(self, process_number: int) -> None:
        if process_number == self.process_number and self.state != DOWN:
            if self.manager is not None:
                self.raft.incarnation = self.manager.incarnation_tracker.incarnation  # B1 may have raised it
            self.raft_event(Tick())
            self._due = self.world.now + TICK
        super().tick(process_number)

    def raft_tick(self, process_number: int) -> None:
        """Tick at the deadline that the Raft state machine requested."""
        if process_number == self.process_number and self.state != DOWN and self.world.now >= self._tick_at:
            self._tick_at = float("inf")
            self.raft_event(Tick())

    def raft_event(self, event: Event) -> None:
        """Deliver an event. A process that was paused first receives `Stalled` (RF10)."""
        machine, raft, world = self.raft.machine, self.raft, self.world
        if machine is None:
            return
        late = world.now - self._due
        if late >= STALL_SECONDS:
            self._due = world.now + TICK
            machine.handle(Stalled(int(late * US)), raft.clock(world.microseconds()))
        machine.handle(event, raft.clock(world.microseconds()))
        self.raft_turn()

    def receive(self, kind: str, sender: int, content: Any) -> None:
        if kind == "raft":
            self._raft_message(sender, content)
        elif kind == "proposal":
            self._handle_proposal(content)
        elif kind != "heartbeat" or sender != self.links.relief.ignored:
            super().receive(kind, sender, content)

    def _raft_message(self, sender: int, content: tuple[bytes, bytes, Message]) -> None:
        sender_process_id, receiver_process_id, message = content
        if self.raft.machine is None or receiver_process_id != self.raft.process_id:
            return
        if not isinstance(message, Append) or message.entries:
            self.world.count("message")
        self.raft_event(Received(sender, sender_process_id, message))

    def _handle_proposal(self, proposal: Proposal) -> None:
        """Like the production `propose`: accept a proposal only as the leader, and only with free disk space (RF13)."""
        world, raft = self.world, self.raft
        machine = raft.machine
        command = encode_command(proposal.command)
        if machine is None or machine.role is not Role.LEADER:
            world.proposal_failed(proposal, "not leader")
        elif self.fs.disk_usage(DIRECTORY).free < RAFT_DISK_MARGIN + len(command):
            world.proposal_failed(proposal, "disk full")
        else:
            ticket = world.ticket(self.id, proposal, command)
            expires = raft.clock(world.microseconds()) + int(raft.rng.choice((0.1, 1.0, 5.0)) * US)
            self.raft_event(Propose(ticket, command, expires))

    # -- turns ------------------------------------------------------------------------------------------------

    def raft_turn(self) -> None:
        """Execute and check the state machine's outputs, in the order of `Ready`."""
        raft, world = self.raft, self.world
        machine = raft.machine
        if machine is None:
            return
        ready = machine.ready()
        history, members = world.history, world.members()
        if raft.check_role(history, members):
            world.elected(self, machine.term)
        raft.staged(ready, history)
        self._write_soon()
        for peer, message in ready.messages:
            history.sent(self.id, raft.disk, raft.full_on_disk, peer, message)
            world.send_raft(self, peer, message)
        raft.commits(ready, history, members)
        self.commit = max(self.commit, ready.commit)
        if ready.restore is not None:
            self.restoring = ready.restore
        self._apply_soon()
        for outcome in ready.outcomes:
            world.outcome(outcome)
        world.check_leases(self)
        self._tick_soon(ready)

    def _tick_soon(self, ready: Ready) -> None:
        machine = self.raft.machine
        assert machine is not None
        due = max((machine.deadline() - self.raft.skew) / US, self.world.now + 0.001)
        if due < self._tick_at:
            self._tick_at = due
            self.world.at(due, self.raft_tick, self.process_number)

    # -- the writer -------------------------------------------------------------------------------------------

    def _write_soon(self) -> None:
        raft = self.raft
        if raft.steps and not raft.writing:
            raft.take_group()
            self.world.after(
                self.world.io_delay() + self.world.writer_wait(self.id), self.raft_written, self.process_number
            )

    def raft_written(self, process_number: int) -> None:
        """Simulate the writer thread. An I/O error ends the process (RF2), but a full disk does not (RF1c)."""
        raft, world = self.raft, self.world
        if process_number != self.process_number or self.state == DOWN or not raft.writing:
            return
        if not all(isinstance(step, NoteCommit) for step in raft.writing):
            world.count("io")
        try:
            done = raft.write()
        except StorageFull:
            refused = raft.refuse_snapshot()
            if refused is None:
                world.counts["raft waits for space"] += 1
                world.after(DISK_FULL_RETRY_SECONDS, self.raft_written, process_number)
                return
            done = refused
        except StorageFailed as error:
            world.trace("raft fails", self.id, error.message)
            world.counts["raft fails"] += 1
            raft.interrupted, raft.writing = raft.writing, []
            world.die(self, power=False, within=True)
            return
        self.raft_event(done)
        if process_number == self.process_number and self.state in (STARTING, "up"):
            self._write_soon()


def with_raft(node_class: type[Node]) -> type[Node]:
    """Return a variant of `node_class` that runs real Raft."""
    if node_class is Node:
        return RaftBroker
    return type(f"Raft{node_class.__name__}", (RaftBroker, node_class), {})
