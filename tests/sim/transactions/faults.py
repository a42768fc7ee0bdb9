"""The replication simulation's faults, plus faults of workers, and the checks of progress after all faults end."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flyq.metadata.commands.commands import AllocateProducerIds
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.commands.transaction_commands import AbortTransaction, ChangeTransactions, ExpireTransactionalId
from flyq.metadata.image.transaction_image import TransactionHistory
from tests.sim.replication.compacting import CompactingFaults
from tests.sim.replication.faults import Faults
from tests.sim.replication.node import Node
from tests.sim.transactions.attempts import Input, require
from tests.sim.transactions.traps import TransactionTraps
from tests.sim.transactions.workers import Worker
from tests.sim.transactions.world import TransactionWorld

PROGRESS_SECONDS = 15.0
"""Several times the longest transaction timeout, which is what a dead worker's transaction must wait for."""
PRODUCER_IDS = 10_000


class TransactionFaults(Faults):
    """Schedules the load and faults. The workers supply most of the load themselves."""

    world: TransactionWorld

    def __init__(self, world: TransactionWorld) -> None:
        super().__init__(world)
        traps = self.traps = TransactionTraps(self)
        world.on_commit.append(traps.committed)
        swarm: dict[Callable[[], None], float] = {
            self.replace_worker: 4,
            self.pause_worker: 4,
            self.kill_worker: 2,
            self.abort_transaction: 1,
            self.expire_ids: 2,
            self.install_snapshot: 2,
            self.stall_metadata: 6,
            self.resign: 3,
            self.roll: 3,
            self.recreate_topic: 1,
            traps.late_requests: 0.5,
            traps.late_report: 2,
            traps.takeover: 2,
            traps.returning_leader: 2,
            traps.absent_follower: 2,
            traps.lost_tail: 0 if world.compacts else 2,
            traps.lost_markers: 0 if world.compacts else 2,
        }
        self.kinds += swarm
        self.weights += [weight * self.rng.choice((0, 1, 1, 4)) for weight in swarm.values()]
        self.fault_gap = self.rng.choice((0.2, 0.4, 0.8, 1.5))
        for model in (world.oracle, world.clients.producers):
            model.sequences, model.expiry = 2**31, float("inf")

    def begin(self) -> None:
        world = self.world
        world.attempts.knows_outcomes = self.rng.random() < 0.75
        if not world.attempts.knows_outcomes:
            self._start_without_marker_history()
        super().begin()
        world.decide(CreateOffsetsTopic(2))
        first = world.decide(AllocateProducerIds(1, PRODUCER_IDS))["first"]
        world.producer_ids = iter(range(first, first + PRODUCER_IDS))
        world.workers.start()
        if self.rng.random() < 0.4:
            self.change_network_quality()

    def _start_without_marker_history(self) -> None:
        """Treat every topic as one of an upgraded cluster, whose earlier markers the metadata did not record (T11)."""
        consensus = self.world.consensus
        transactions = consensus.empty.transactions.changed({}, history=TransactionHistory(first_topic_id=2**31))
        consensus.empty = consensus.machine.image = consensus.empty.with_transactions(0, transactions)

    def load(self) -> None:
        """Read, and write some records outside transactions."""
        world = self.world
        if not world.healing:
            world.after(0.03 * self.rng.expovariate(1.0), self.load)
            if self.rng.random() < 0.25:
                world.clients.produce()
            else:
                world.readers.fetch()

    # -- faults -----------------------------------------------------------------------------------------------

    def _any_worker(self) -> Worker | None:
        workers = self.world.workers.current
        return self.rng.choice(workers) if workers else None

    def replace_worker(self) -> None:
        """Start a successor while the worker is running, which makes it a zombie."""
        if worker := self._any_worker():
            self.world.workers.replace(worker)

    def pause_worker(self) -> None:
        """Pause a worker, possibly beyond its transaction's timeout, and often replace it meanwhile."""
        if worker := self._any_worker():
            worker.paused_until = self.world.now + self.rng.choice((0.1, 0.7, 1.5))
            if self.rng.random() < 0.5:
                self.world.workers.replace(worker)

    def kill_worker(self) -> None:
        if worker := self._any_worker():
            worker.stopped = True
            self.world.workers.replace(worker)

    def abort_transaction(self) -> None:
        """Abort a transaction as an operator would."""
        if (worker := self._any_worker()) and (node := self.any_node()):
            self.world.nodes[node.id].service.submit(AbortTransaction(worker.name))

    def expire_ids(self) -> None:
        """Drop a worker's id, often while the worker is paused and a successor has taken the id over and gone idle."""
        world = self.world
        if not (worker := self._any_worker()):
            return
        pause = self.rng.choice((0.0, 0.4))
        if pause:
            worker.paused_until = world.now + pause + 0.05
            world.workers.replace(worker)
            world.workers.current[worker.slot].name = worker.name
            world.after(pause / 2, setattr, world.workers.current[worker.slot], "paused_until", world.now + 2 * pause)
        world.after(pause, world.propose, 0, ChangeTransactions([ExpireTransactionalId(worker.name, 2**62)]))

    def install_snapshot(self) -> None:
        """Let a broker miss some commands, and then install a snapshot."""
        if node := self.any_node():
            wait = self.rng.choice((0.02, 0.1, 0.4))
            node.metadata_stalled_until = self.world.now + wait + 0.001
            self.world.after(wait, self.world.nodes[node.id].install_snapshot, node.process_number)

    def roll(self, node: Node | None = None) -> None:
        """Start a new segment in each of a broker's logs, so that transactions span segments (T8)."""
        if (node := node or self.any_node()) and node.engine is not None and node.paused_until <= self.world.now:
            for replica in node.engine.replicas.values():
                replica.roll()
            node.flush_outputs()

    # -- progress ---------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """End all faults. Then every transaction must end, and every input must commit again."""
        world, workers = self.world, self.world.workers
        workers.may_begin = lambda source: False
        if (worker := self._any_worker()) and self.rng.random() < 0.3:
            worker.stopped = True
            workers.replace(worker)
            workers.current[worker.slot].name = b"new-id"  # so only the timeout can end the old transaction
        if self.rng.random() < 0.3:
            world.reports_lost_until = world.now + 0.3  # no election follows, so the same leader must repeat them
        super().heal()
        if not world.partitions():
            return
        before = {source: source.position for source in world.attempts.inputs}

        def is_behind(source: Input | None) -> bool:
            return source is None or source.position == before.get(source, 0)

        workers.may_begin = is_behind

        def behind() -> list[bytes]:
            # A deletion that was in flight may have removed the last topic.
            return [worker.name for worker in workers.current if is_behind(worker.input) and world.partitions()]

        self._await("no commit", behind)
        self._await("hanging transaction", self._unfinished)
        self._check_replicas()

    def check_final_state(self) -> None:
        """Called once the replicas have converged, apart from sole replicas whose flush failed (S3)."""
        for node in self.world.all_nodes:
            replicas = node.engine.replicas.values() if node.engine else ()
            if node.offline or any(replica.damage and replica.state.is_sole_replica(node.id) for replica in replicas):
                self.world.counts["corrupt sole replica restarted"] += 1
                self.world.die(node, power=False)  # the restart gives up the damaged log, as an operator would
        self._await("hanging transaction", self._unfinished)
        if not self.world.compacts:
            super().check_final_state()
        self._check_replicas()

    def _await(self, what: str, problems: Callable[[], list[Any]]) -> None:
        done = self.world.run_until(self.world.now + PROGRESS_SECONDS, lambda: not problems())
        require(done, f"{what} {PROGRESS_SECONDS:.0f} s after the faults ended: {problems()}")

    def _unfinished(self) -> list[Any]:
        """Return the transactions that have not ended, and the replicas whose last stable offset lags."""
        world = self.world
        self.is_converged()  # recovers offline partitions
        problems: list[Any] = [*world.consensus.image.transactions.active.values(), *self.convergence_problems()]
        problems += [worker.attempt for worker in world.workers.current if worker.attempt is not None]
        for state in self._states():
            problems += [state] if state.leader is None else []
            unchecked = world.oracle.histories[state.id].unchecked
            for broker in {state.leader} - {None} if unchecked else state.replicas:
                log = world.nodes[broker].log(state.id)
                if log is not None and (log.open_transactions or log.last_stable_offset != log.high_watermark):
                    problems.append((state.id, f"broker {broker}", dict(log.open_transactions)))
        return problems

    def _check_replicas(self) -> None:
        world = self.world
        world.readers.check_replicas()
        for state in self._states():
            if not world.oracle.histories[state.id].unchecked:
                world.readers.check_final_state(state.id, state.replicas)


class CompactingTransactionFaults(TransactionFaults, CompactingFaults):
    """Adds compaction passes."""
