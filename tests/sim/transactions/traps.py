"""Targeted faults: event sequences that rarely occur by chance, each aimed at one rule (T1, T2, T4, T9, T11)."""

from __future__ import annotations

import errno
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

from flyq.metadata.commands.commands import (
    AlterTopicConfigs,
    Command,
    ElectPreferred,
    FenceBroker,
    PartitionAtEpoch,
    Resign,
    UncleanRecover,
    UnfenceBroker,
)
from flyq.metadata.commands.transaction_commands import (
    AbortTransaction,
    AddOffsets,
    AddToTransaction,
    ChangeTransactions,
    EndTransaction,
    ReportMarker,
)
from flyq.metadata.image.image import PartitionState
from flyq.metadata.image.transaction_image import TransactionState
from flyq.model.ids import PartitionId

if TYPE_CHECKING:
    from tests.sim.transactions.faults import TransactionFaults

TRAPS = (
    "late_requests",
    "late_offsets",
    "late_report",
    "returning_leader",
    "absent_follower",
    "lost_tail",
    "lost_markers",
    "expired_id",
    "takeover",
    "failed_flush",
)


class TransactionTraps:
    """Sets up targeted faults. `committed` sees every command."""

    def __init__(self, faults: TransactionFaults) -> None:
        self._faults, self._world, self._rng = faults, faults.world, faults.rng
        self._armed: PartitionId | None = None
        self._stranded: PartitionId | None = None
        self._reports: dict[tuple[bytes, PartitionId], ReportMarker] = {}
        self._repeats_report = self._takes_over = False
        self._deposes_at: type | None = None

    def _replicated_partition(self) -> PartitionState | None:
        states = [s for t in self._world.consensus.image.topics_by_id.values() for s in t.partitions]
        states = [state for state in states if state.leader is not None and len(state.isr) > 1]
        return self._rng.choice(states) if states else None

    def _propose_at_epoch(self, partition: PartitionId, resign: bool) -> None:
        state = self._world.consensus.image.partition(partition)
        if state is not None and state.leader is not None:
            current = [PartitionAtEpoch(*partition, state.leader_epoch)]
            self._world.propose(0, Resign(state.leader, current) if resign else ElectPreferred(current))

    def late_requests(self) -> None:
        """T1: from now on, many requests outlast their timeout and arrive in the next transaction."""
        workers = self._world.workers
        workers.lateness, workers.impatience, workers.aborts = 0.15, 0.6, 0.3

    def late_offsets(self) -> None:
        """T1: from now on, many transactions give up on their offsets, on connections that otherwise last."""
        workers = self._world.workers
        workers.late_offsets, workers.reconnection = 0.4, 0.02

    def late_report(self) -> None:
        """T4: an old report is repeated after the next decision, and the leader dies before it writes the marker."""
        self._repeats_report = True

    def returning_leader(self) -> None:
        """T4: a leader keeps unreplicated batches or markers while another leads, and is then elected again.

        The trap fires when a transaction adds a partition or ends. The open transactions are aborted meanwhile. Only
        a preferred election leaves the first leader in the ISR, so the preferred replica must resign beforehand.
        """
        if (state := self._replicated_partition()) is not None and state.leader == state.replicas[0]:
            self._propose_at_epoch(state.id, True)
        self._deposes_at = self._rng.choice((AddToTransaction, EndTransaction))

    def _depose(self, partitions: Iterable[tuple[int, int]]) -> None:
        world = self._world
        for key in sorted(partitions):
            state = world.consensus.image.partition(PartitionId(*key))
            if state is not None and state.leader not in (None, state.replicas[0]) and state.replicas[0] in state.isr:
                self._deposes_at = None
                world.counts["trap returning leader"] += 1
                world.muted_until[state.leader] = world.now + 0.25
                world.after(0.04, self._propose_at_epoch, state.id, False)
                world.after(self._rng.choice((0.025, 0.06)), self._abort_all)  # before or after the election
                world.after(0.2, self._propose_at_epoch, state.id, True)
                return

    def _abort_all(self) -> None:
        names = sorted(state.transactional_id for state in self._world.consensus.image.transactions.open_transactions())
        if names and not self._world.healing:
            self._world.propose(0, ChangeTransactions([AbortTransaction(name) for name in names]))

    def absent_follower(self) -> None:
        """T9: a follower with an open transaction leaves the ISR until compaction has removed the marker."""
        world = self._world
        if (state := self._replicated_partition()) is None:
            return
        follower = self._rng.choice([broker for broker in state.isr if broker != state.leader])
        world.muted_until[follower] = world.now + 1.0
        world.propose(0, FenceBroker(follower, world.consensus.image.brokers[follower].incarnation))
        for delay in (0.2, 0.4):
            world.after(delay, self._faults.roll, world.nodes[state.leader or follower])

    def lost_tail(self) -> None:
        """T11: all replicas lose their unflushed batches and markers just before or after a transaction commits."""
        if (state := self._faults.any_partition()) is not None:
            self._world.propose(0, AlterTopicConfigs(state.topic_id, {"flush.policy": "os"}))
            self._world.after(0.2, setattr, self, "_armed", state.id)

    def lost_markers(self) -> None:
        """T11: a follower gets a transaction's records but not the markers that follow, and is then recovered."""
        if (state := self._replicated_partition()) is not None:
            self._world.propose(0, AlterTopicConfigs(state.topic_id, {"min.insync.replicas": "1"}))
            self._world.after(0.1, setattr, self, "_stranded", state.id)

    def expired_id(self) -> None:
        """T2: a transactional id expires while its producers are paused."""
        self._faults.expire_ids()

    def failed_flush(self) -> None:
        """S3: the next flush of a broker with a sole replica fails."""
        states = [s for topic in self._world.consensus.image.topics_by_id.values() for s in topic.partitions]
        if brokers := sorted({state.replicas[0] for state in states if len(state.replicas) == 1}):
            self._world.nodes[self._rng.choice(brokers)].fs.fail("sync", nth=1, error=errno.EIO)

    def takeover(self) -> None:
        """T2: a successor starts just after a commit, of which the leaders learn late."""
        self._takes_over = True

    def _take_over(self, found: TransactionState) -> None:
        world, self._takes_over = self._world, False
        for key in sorted(found.unmarked):
            if (state := world.consensus.image.partition(PartitionId(*key))) is not None and state.leader is not None:
                world.nodes[state.leader].metadata_stalled_until = world.now + 0.2
                break
        for worker in list(world.workers.current):
            if worker.name == found.transactional_id:
                world.workers.replace(worker)
                world.workers.current[worker.slot].name = worker.name

    def _strand_followers(self, partition: PartitionId) -> None:
        world = self._world
        state = world.consensus.image.partition(partition)
        if state is None or state.leader is None:
            return
        world.counts["trap lost markers"] += 1
        seconds = self._rng.choice((0.05, 0.1, 0.3))
        world.muted_until[state.leader] = world.now + seconds + 0.1
        for broker in state.isr:
            if broker != state.leader:
                world.commit(0, FenceBroker(broker, world.consensus.image.brokers[broker].incarnation))
        world.after(seconds, self._recover_follower, partition, state.leader)

    def _recover_follower(self, partition: PartitionId, leader: int) -> None:
        world = self._world
        state = world.consensus.image.partition(partition)
        if world.healing or state is None or state.isr != (leader,):
            return
        followers = [b for b in state.replicas if b != leader and self._faults.is_recoverable(b, partition)]
        if followers:
            broker, brokers = self._rng.choice(followers), world.consensus.image.brokers
            world.commit(0, UnfenceBroker(broker, brokers[broker].incarnation))
            world.commit(0, FenceBroker(leader, brokers[leader].incarnation))
            if (state := world.consensus.image.partition(partition)) is not None:
                epochs = state.leader_epoch, state.partition_epoch
                world.commit(0, UncleanRecover(*partition, *epochs, broker, brokers[broker].incarnation, "sim", "trap"))

    def committed(self, command: Command) -> None:
        world = self._world
        for operation in command.operations if isinstance(command, ChangeTransactions) and not world.healing else ():
            found = world.consensus.image.transactions.get(operation.transactional_id)
            if found is None:
                continue
            is_commit = isinstance(operation, EndTransaction) and operation.commit
            if isinstance(operation, ReportMarker):
                self._reports[found.transactional_id, PartitionId(operation.topic_id, operation.partition)] = operation
            elif type(operation) is self._deposes_at:
                self._depose(found.partitions.difference(found.unmarked) or found.unmarked)
            elif isinstance(operation, EndTransaction) and self._stranded in found.unmarked:
                world.after(0.0, self._strand_followers, self._stranded)
                self._stranded = None
            elif is_commit and self._takes_over:
                self._take_over(found)
            elif is_commit and self._repeats_report:
                self._repeat_report(found)
            elif self._armed in (*found.partitions, *found.unmarked) and (
                is_commit or (isinstance(operation, AddOffsets) and self._rng.random() < 0.4)
            ):
                world.after(0.0, self._cut_power, self._armed)
                self._armed = None

    def _repeat_report(self, found: TransactionState) -> None:
        world = self._world
        for partition in sorted(PartitionId(*key) for key in found.unmarked):
            report, state = (
                self._reports.get((found.transactional_id, partition)),
                world.consensus.image.partition(partition),
            )
            if report is not None and state is not None and state.leader is not None:
                self._repeats_report = False
                world.counts["trap late report"] += 1
                world.after(0.0, world.commit, 0, ChangeTransactions([report]))
                world.after(0.0, partial(world.die, world.nodes[state.leader], power=False, back_in=0.05))
                return

    def _cut_power(self, partition: PartitionId) -> None:
        world = self._world
        if (state := world.consensus.image.partition(partition)) is None:
            return
        world.counts["trap lost tail"] += 1
        for worker in world.workers.current:
            worker.paused_until = world.now + 0.45
        for broker in state.replicas:
            world.die(world.nodes[broker], power=True, back_in=0.02)
        for delay in (0.3, 0.6, 1.5, 3.0):
            world.after(delay, self._recover)

    def _recover(self) -> None:
        for topic in self._world.consensus.image.topics_by_id.values():
            for state in topic.partitions:
                self._faults.recover(state)
