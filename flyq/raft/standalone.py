"""The Raft node of a standalone broker: a cluster of one, without a network.

It starts in term 0 and elects itself into term 1 at every start. Reusing the term is safe because no other node has a
vote or a copy of the log. Neither term nor vote is therefore stored, so the election works on a full disk.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import OutcomeUnknown, StorageFull
from flyq.model.limits import JOURNAL_SNAPSHOT_BYTES, MAX_PENDING_PROPOSAL_BYTES
from flyq.net.peer.transport import Receiver
from flyq.raft.driver import Driver
from flyq.raft.interfaces import FailureCallback, StateMachine
from flyq.raft.machine_types import LoadedState, RaftConfig, SnapshotData, Step, StepDone, StoreTerm
from flyq.raft.node import ClusterNode
from flyq.raft.store.store import STANDALONE_TERM, StandaloneStore
from flyq.raft.writer import ClusterWriter

_NO_TIMEOUT_SECONDS = 1e10


class NoPeers:
    """A `Transport` that opens no port."""

    async def start(self, receiver: Receiver) -> None: ...

    async def stop(self) -> None: ...

    def send(self, peer: int, body: bytes) -> bool:
        return False

    def unsent(self, peer: int) -> int:
        return 0


class _StandaloneWriter(ClusterWriter):
    def put(self, steps: Sequence[Step]) -> None:
        """Queue disk operations, but report a `StoreTerm` as done at once, because the term is not stored."""
        for step in steps:
            if isinstance(step, StoreTerm):
                self._on_done(StepDone(step.seq, step.generation), None)
            else:
                self._queue.put(step)


class StandaloneNode(ClusterNode):
    """A `ClusterNode` that leads from `start` to `stop`. With `create=False`, the Raft files must already exist."""

    _writer_class = _StandaloneWriter

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        machine: StateMachine,
        *,
        cluster_id: str,
        on_failure: FailureCallback,
        node_id: int = 0,
        create: bool = True,
        clock: Clock | None = None,
        snapshot_bytes: int = JOURNAL_SNAPSHOT_BYTES,
        max_pending_bytes: int = MAX_PENDING_PROPOSAL_BYTES,
        on_sync: Callable[[float], None] = lambda seconds: None,
        on_full: Callable[[], object] = lambda: None,
    ) -> None:
        super().__init__(
            fs,
            directory,
            machine,
            NoPeers(),
            cluster_id=cluster_id,
            config=RaftConfig(
                node_id=node_id, voters=(node_id,), max_pending_bytes=max_pending_bytes, commit_hints=False
            ),
            on_failure=on_failure,
            clock=clock,
            snapshot_bytes=snapshot_bytes,
            proposal_seconds=_NO_TIMEOUT_SECONDS,
            on_sync=on_sync,
            on_full=on_full,
        )
        self._create = create
        self._restart_index: int | None = None

    async def barrier(self) -> int:
        """See `Consensus.barrier`. It is enough to wait for this node's proposals, as there are no other nodes."""
        self._check_open()
        await self._tickets.drained()
        if self._failure is not None:
            raise OutcomeUnknown(self._failure.message)
        return self.applied_index()

    async def take_snapshot(self) -> None:
        """See `Consensus.take_snapshot`."""
        # After a full disk, `_admit` restarts Raft as if a snapshot existed at `_restart_index`, so Raft would not
        # write a snapshot at that index. The base class's barrier appends an entry, which advances the applied index.
        while self._check_open().waiting_for_space or self._applier.index == self._restart_index:
            await super().barrier()  # calls `_admit`, which restarts Raft if there is disk space again
        await super().take_snapshot()

    async def _load(self, writer: ClusterWriter) -> LoadedState:
        writer.stop_waiting_for_space()
        self._store = store = StandaloneStore(self._fs, self._directory, self._hello.cluster_id, self.node_id)
        return await writer.call(lambda: store.load(create=self._create))

    def _start_engine(self, loaded: LoadedState) -> Driver:
        driver = super()._start_engine(loaded)
        driver.tick()  # runs the Raft engine once, which is enough to win the election
        return driver

    async def _join_cluster(self, driver: Driver) -> None:
        """Wait until the leader's initial no-op is committed, or a full disk has stopped the driver."""
        machine = driver.engine.machine
        await driver.until(lambda: machine.commit == machine.log.last_index)

    async def _prepare_shutdown(self) -> None:
        await self._tickets.drained()

    def _on_applied(self, index: int) -> None:
        super()._on_applied(index)
        if not self._serializing.locked():  # saving a snapshot needs the entry at its index
            self._require_driver().engine.machine.log.compact(index)  # no follower will request applied entries

    def _disk_full(self) -> None:
        """Reject the unwritten commands, so that they do not block a command that frees space.

        A Raft leader cannot remove entries from its log, so the Raft engine is stopped. `_admit` starts a new one.
        """
        driver = self._require_driver()
        driver.turn()  # report the commands that were committed before the disk filled
        driver.disk_full()
        self.disk.on_full()
        driver.stop()
        self._tickets.fail_uncommitted(
            StorageFull(f"the disk of {self._directory} is full: nothing was written; free some space and try again")
        )

    def _admit(self, size: int) -> Driver:
        """Return the driver for a proposal of `size` bytes, first restarting Raft if a full disk has stopped it."""
        driver = self._require_driver()
        if not driver.waiting_for_space:
            return driver
        assert self._writer is not None
        self.disk.reserve_space(size, 0)
        self._writer.resume()
        machine, applied = driver.engine.machine, self._applier.index
        self._restart_index = applied
        # The snapshot's body can be empty, because Raft needs the body only to send it to other nodes.
        base = SnapshotData(applied, STANDALONE_TERM, b"") if applied else None
        unapplied = machine.entries(applied + 1, machine.commit)
        return self._start_engine(LoadedState(snapshot=base, entries=unapplied, commit=machine.commit))
