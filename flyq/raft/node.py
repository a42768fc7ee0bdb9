"""A Raft cluster node: connects the Raft machine, writer thread, transport and replicated state machine.

The *Raft machine* (`engine.machine`) implements the Raft protocol. The *state machine* applies the committed commands.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import secrets
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

import msgspec

from flyq.host.clock import Clock, SystemClock
from flyq.host.concurrency.tasks import start_loop
from flyq.host.filesystem import FileSystem
from flyq.model.errors import BrokerShuttingDown, FlyqError, InvalidRequest, NotReady, OutcomeUnknown, StorageFull
from flyq.model.limits import JOURNAL_SNAPSHOT_BYTES, MAX_COMMAND_BYTES, MAX_JOURNAL_SNAPSHOT_BYTES, MAX_NODE_ID, MIB
from flyq.net.peer.transport import PROCESS_ID_SIZE, Hello, Transport
from flyq.raft.applier import Applier, state_machine_failure
from flyq.raft.core.raft_log import ENTRY_COST
from flyq.raft.disk_watch import DiskWatch
from flyq.raft.driver import Driver
from flyq.raft.interfaces import Applied, AppliedCallback, FailureCallback, RestoredCallback, StateMachine
from flyq.raft.journal_format import KIND_COMMAND, KIND_NOOP, KIND_VOTERS
from flyq.raft.machine_types import (
    IncarnationSeen,
    LoadedState,
    RaftConfig,
    Role,
    RosterChanged,
    SnapshotData,
    Status,
    StepDone,
    TransferRequest,
)
from flyq.raft.pysyncobj_guard import check_library, defer_encryption
from flyq.raft.store.journal import RandomBytes
from flyq.raft.store.member_store import MemberStore
from flyq.raft.store.store import RaftStore
from flyq.raft.tickets import TicketTable, not_leader
from flyq.raft.voter_set import MAX_VOTERS, encode_voters
from flyq.raft.writer import ClusterWriter

_log = logging.getLogger("flyq.raft")

STAGED_SNAPSHOT_BYTES = MIB
"""A larger snapshot would keep the writer from appending for too long on a slow disk."""


class ClusterNode:
    """The implementation of `interfaces.Consensus` for a cluster member.

    Args:
        directory: `<data>/raft`. If it has no marker file, the node assumes that it has lost its state and rejoins: it
            does not vote until it has caught up (RF18). `MemberStore.initialise` creates a new cluster's directories.
        on_failure: Called once after a fatal error. The node is then unusable, but `stop` still shuts it down.
        incarnation: A number that identifies this run of the broker, and must be higher than in every earlier run. A
            peer that has seen an earlier run with the same or a higher number makes this node rejoin (RF19).
        proposal_seconds: How long a proposal may wait to commit before it fails with `OutcomeUnknown`.
        raise_format: See `MemberStore`. Called in the writer thread.
        on_sync, on_full: See `DiskWatch`.
    """

    _writer_class = ClusterWriter
    _store: RaftStore  # set by `_load`

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        machine: StateMachine,
        transport: Transport,
        *,
        cluster_id: str,
        config: RaftConfig,
        on_failure: FailureCallback,
        incarnation: int = 0,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        random_bytes: RandomBytes = secrets.token_bytes,
        snapshot_bytes: int = JOURNAL_SNAPSHOT_BYTES,
        proposal_seconds: float = 30.0,
        raise_format: Callable[[], None] = lambda: None,
        on_sync: Callable[[float], None] = lambda seconds: None,
        on_full: Callable[[], object] = lambda: None,
    ) -> None:
        self.node_id = config.node_id
        self._raise_format = raise_format
        self._roster: RosterChanged | None = None
        self._fs, self._directory = fs, directory
        self._config = config.validate()
        self._hello = Hello(cluster_id, config.node_id, incarnation, random_bytes(PROCESS_ID_SIZE))
        self._transport = transport
        self._on_failure = on_failure
        self._clock = clock or SystemClock()
        self._random = (rng or random.Random()).random
        self._random_bytes = random_bytes
        self._tickets = TicketTable(config.max_pending_bytes)
        self._applier = Applier(machine, self._clock, self._tickets.applied, self._fail, self._on_applied)
        self._proposal_timeout_us = int(proposal_seconds * 1_000_000)
        self._least_interval = self._snapshot_bytes = self._snapshot_due_bytes = snapshot_bytes
        self._serializing = asyncio.Lock()  # keeps snapshots in the order of their indexes
        self._snapshot_task: asyncio.Task[None] | None = None
        self._driver: Driver | None = None
        self._writer: ClusterWriter | None = None
        self._failure: FlyqError | None = None
        self._started = self._accepts_proposals = False
        self._stopped: asyncio.Future[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        election_ms = config.election_min_ms if len(config.voters) > 1 else None
        self.disk = DiskWatch(fs, directory, self._clock, election_ms, on_sync, on_full)

    # -- lifecycle ------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """See `Consensus.start`. Returns before a leader is known.

        Also raises `ForeignFolder`, `ConfigError`, `UnsupportedLibrary`, or a `FlyqError` if the state machine fails.
        """
        check_library()
        defer_encryption()
        self._writer = self._writer_class(
            lambda step: self._store.execute(step), self._step_done, self._fail, self._disk_full, self._clock
        )
        try:
            loaded = await self._load(self._writer)
            self._restore(loaded)
            driver = self._start_engine(loaded)
            self._applier.commit(driver.engine.machine, driver.engine.machine.commit)
            await self._applier.drained()
            if self._failure is None:
                await self._join_cluster(driver)
            if self._failure is not None:
                raise self._failure
        except BaseException as error:
            writer, self._writer = self._writer, None
            if self._driver is not None:
                self._driver.stop()
            await self._transport.stop()
            await writer.close()
            raise self._failure or error from None
        self._started = self._accepts_proposals = True

    async def stop(self) -> None:
        """See `Consensus.stop`. A leader transfers leadership first."""
        if self._writer is None:
            return
        if self._stopped is not None:
            await asyncio.shield(self._stopped)
            return
        self._stopped = asyncio.get_running_loop().create_future()
        self._accepts_proposals = False
        try:
            if self._snapshot_task is not None and self._snapshot_task.cancel():
                await asyncio.wait([self._snapshot_task])
            if self._failure is None:
                await self._prepare_shutdown()
            await self._close_transport()
            self._writer.stop_waiting_for_space()
            if self._failure is None:
                await self._writer.call(self._store.close)
        except FlyqError as error:
            self._fail(error)
        finally:
            if self._driver is not None:
                self._driver.stop()
            self._applier.stop()
            await self._writer.close()
            self._fail_pending(
                OutcomeUnknown("the broker stopped before the command was confirmed; read the state again")
            )
            self._stopped.set_result(None)

    async def _load(self, writer: ClusterWriter) -> LoadedState:
        self._store = store = MemberStore(
            self._fs,
            self._directory,
            self._hello.cluster_id,
            self.node_id,
            random_bytes=self._random_bytes,
            has_peers=self._config.voters != (self.node_id,),
            raise_format=self._raise_format,
        )
        loaded = await writer.call(store.load_member)
        if loaded.loss_accepted:
            _log.warning(
                "an operator forced node %d to become a voter without the unreachable brokers; acknowledged metadata "
                "changes may be lost",
                self.node_id,
                extra={"fields": {"event": "raft_loss_accepted"}},
            )
        self.disk.record_sync(await writer.call(self.disk.measure_sync))
        return loaded

    def _restore(self, loaded: LoadedState) -> None:
        if loaded.snapshot is not None:
            self._set_snapshot_interval(len(loaded.snapshot.body))
            try:
                self._applier.restore(loaded.snapshot)
            except FlyqError:
                raise
            except Exception as error:
                raise state_machine_failure(loaded.snapshot.index, error) from error

    def _start_engine(self, loaded: LoadedState) -> Driver:
        from flyq.raft.core.engine import Engine  # imports PySyncObj, so `check_library` must run first

        assert self._writer is not None
        engine = Engine(self._config, loaded, self._clock, self._random)
        parts = self._writer, self._transport, self._applier, self._tickets, self._hello, self._clock, self._fail
        self._driver = Driver(engine, *parts, self._update_disk_watch)
        # Count the existing journal towards the next snapshot, or a broker that restarts often would never take one.
        self._driver.appended_bytes = self._store.journal.size
        self._update_disk_watch()
        if self._roster is not None:
            self._driver.handle(self._roster)
        return self._driver

    def _update_disk_watch(self) -> None:
        self.disk.election_ms = self._config.election_min_ms if len(self.voters) > 1 else None

    async def _join_cluster(self, driver: Driver) -> None:
        await self._transport.start(driver)

    async def _prepare_shutdown(self) -> None:
        """Wait for pending proposals and then for a leadership transfer, each for at most one election timeout."""
        driver = self._driver
        assert driver is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._config.election_min_ms / 1000):
                await self._tickets.drained()
        if self._has_leader_role() and len(self.voters) > 1:
            driver.handle(TransferRequest())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._config.election_max_ms / 1000):
                    await driver.until(driver.engine.machine.transfer_finished)

    def _step_done(self, done: StepDone, seconds: float | None) -> None:
        if self._driver is not None and self._failure is None:
            if seconds is not None:
                self.disk.record_sync(seconds)
            # A write that records only the commit index is not synced, so its `seconds` is None.
            self._driver.step_done(done, commit_index_only=seconds is None)

    def _disk_full(self) -> None:
        if self._driver is not None:
            self._driver.disk_full()
            self.disk.on_full()

    async def _close_transport(self) -> None:
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._transport.stop())
        await asyncio.shield(self._closing)

    # -- status ---------------------------------------------------------------------------------------------

    def leader(self) -> int | None:
        """See `Consensus.leader`."""
        if not self._is_running():
            return None
        leader = self._require_driver().engine.machine.leader
        return leader if leader != self.node_id or self.is_leader() else None

    def is_leader(self) -> bool:
        """See `Consensus.is_leader`. Checks the leader lease at every call (RF10)."""
        if not self._is_running() or not self._accepts_proposals:
            return False
        engine = self._require_driver().engine
        return engine.machine.has_lease(engine.now())

    def applied_index(self) -> int:
        """See `Consensus.applied_index`."""
        return self._applier.last_command

    def is_behind(self) -> bool:
        """Return whether this node knows of committed entries that it has not applied."""
        return not self._is_running() or self._applier.index < self._require_driver().engine.machine.known_commit

    def subscribe(self, applied: AppliedCallback, restored: RestoredCallback | None = None) -> None:
        """See `Consensus.subscribe`."""
        self._applier.subscribe(applied, restored)

    def status(self) -> Status:
        """Return the Raft machine's status. Raises `NotReady` before `start`."""
        driver = self._require_driver()
        return driver.engine.machine.status(driver.engine.now())

    @property
    def driver(self) -> Driver:
        """The running node's driver, which holds its counters. Raises `NotReady` before `start`."""
        return self._require_driver()

    async def wait_for_leader(self) -> int | None:
        """Wait until a leader is known and return its id, or None if the node stops first."""
        await self._require_driver().until(lambda: self.leader() is not None)
        return self.leader()

    def successors(self) -> list[int]:
        """The connected voters that could become the next leader, most up to date first (RF8)."""
        machine = self._require_driver().engine.machine
        eligible = [
            node
            for node, progress in machine.progress.items()
            if not progress.rejoin and machine.peers[node].process_id  # the id is None while the peer is disconnected
        ]
        return sorted(eligible, key=lambda node: (-machine.progress[node].match, node))

    def begin_transfer(self, target: int) -> None:
        """Start to transfer leadership to the node `target`, without waiting for the result."""
        self._require_driver().handle(TransferRequest(target))

    def set_incarnation(self, incarnation: int) -> None:
        """Announce a higher incarnation (B1) on connections opened from now on."""
        self._hello = msgspec.structs.replace(self._hello, incarnation=incarnation)
        if self._driver is not None:
            self._driver.hello = self._hello

    def note_incarnation(self, peer: int, incarnation: int) -> None:
        """Record a peer's incarnation from the metadata (RF19)."""
        self._require_driver().handle(IncarnationSeen(peer, incarnation))

    def _is_running(self) -> bool:
        return self._driver is not None and self._failure is None and (self._stopped is None or self._accepts_proposals)

    def _require_driver(self) -> Driver:
        if self._driver is None:
            raise NotReady("the broker is still loading its metadata; retry shortly")
        return self._driver

    def _has_leader_role(self) -> bool:
        return self._failure is None and self._require_driver().engine.machine.role is Role.LEADER

    # -- voters ---------------------------------------------------------------------------------------------

    @property
    def voters(self) -> tuple[int, ...]:
        """The voters in effect, sorted, whether or not their entry is committed (V1). Before `start`, the founders."""
        return self._driver.engine.machine.voters if self._driver else tuple(sorted(self._config.voters))

    @property
    def committed_voters(self) -> tuple[int, ...]:
        """The voters at the commit index, sorted."""
        return self._driver.engine.machine.committed_voters if self._driver else self.voters

    @property
    def voters_changed(self) -> bool:
        """Whether the log has a voter entry."""
        return self._driver is not None and self._driver.engine.machine.log.voters_changed

    @property
    def recovery(self) -> int:
        """The id of the last forced recovery, or 0 (V9)."""
        return self._driver.engine.machine.recovery if self._driver else 0

    def ready_nodes(self) -> set[int]:
        """The leader and the nodes that are caught up with it (V3); empty unless this node leads."""
        engine = self._require_driver().engine
        return engine.machine.ready_nodes(engine.now())

    def set_roster(self, nodes: Iterable[int]) -> None:
        """Replicate only to `nodes`, the founders and the voters (V10). Until the first call, every peer qualifies."""
        self._roster = RosterChanged(frozenset(nodes))
        if self._driver is not None:
            self._driver.handle(self._roster)

    async def change_voters(self, voters: Iterable[int]) -> None:
        """Make `voters` the voter set, and return once that is committed. Every node must support it (V11).

        Raises:
            InvalidRequest: The set does not differ by exactly one voter, or lacks this node (V2).
            NotAvailable: The change is not safe now (V2, V3). Nothing was changed.
            FlyqError: The errors of `propose`.
        """
        self._check_open()
        ids = set(voters)
        if not 0 < len(ids) <= MAX_VOTERS or not 0 <= min(ids) <= max(ids) <= MAX_NODE_ID:
            raise InvalidRequest(f"the voters must be 1 to {MAX_VOTERS} ids from 0 to {MAX_NODE_ID}")
        await self._submit(KIND_VOTERS, encode_voters(ids))

    # -- proposals ------------------------------------------------------------------------------------------

    async def propose(self, command: bytes) -> Applied:
        """See `Consensus.propose`."""
        return await self.submit(command)

    def submit(self, command: bytes) -> asyncio.Future[Applied]:
        """Like `propose`, but return a future. The errors that are known at once are raised by this call."""
        self._check_open()
        if len(command) > MAX_COMMAND_BYTES:
            raise InvalidRequest(f"the command has {len(command)} bytes; at most {MAX_COMMAND_BYTES} are allowed")
        return self._submit(KIND_COMMAND, command)

    async def barrier(self) -> int:
        """See `Consensus.barrier`. Commits a no-op entry (RF14)."""
        self._check_open()
        await self._submit(KIND_NOOP, b"")
        return self._applier.last_command

    def _admit(self, size: int) -> Driver:
        """Reserve space for an entry of `size` bytes and return the driver. Raises `NotLeader` or `StorageFull`."""
        driver = self._require_driver()
        if not self._has_leader_role():
            raise not_leader(driver.engine.machine.leader)
        self.disk.reserve_space(size, driver.unwritten_bytes)
        return driver

    def _submit(self, kind: int, command: bytes) -> asyncio.Future[Applied]:
        driver = self._admit(len(command) + ENTRY_COST)
        ticket, result = self._tickets.take(command)
        engine = driver.engine
        engine.propose(ticket, kind, command, engine.now() + self._proposal_timeout_us)
        driver.wake()
        return result

    def _check_open(self) -> Driver:
        if self._failure is not None:
            raise type(self._failure)(self._failure.message, dict(self._failure.details))
        if self._stopped is not None:
            raise BrokerShuttingDown("the broker is stopping; nothing was changed")
        if self._driver is None or not self._accepts_proposals:
            raise NotReady("the broker is still loading its metadata; retry shortly")
        return self._driver

    # -- snapshots ------------------------------------------------------------------------------------------

    async def take_snapshot(self) -> None:
        """See `Consensus.take_snapshot`."""
        saved = await self._queue_snapshot()
        if saved is not None:
            await asyncio.shield(saved)

    async def _queue_snapshot(self) -> asyncio.Future[None] | None:
        """Serialize the state in slices, and pass it to the writer. See `Driver.save_snapshot`."""
        async with self._serializing:
            driver = self._check_open()
            index, body = await self._applier.capture()
            self._check_open()  # if a full disk has replaced `driver` meanwhile, it refuses with `StorageFull`
            self.disk.check_snapshot(len(body) + self._store.journal.size, driver.unwritten_bytes)
            self._set_snapshot_interval(len(body))
            log = driver.engine.machine.log
            if len(body) <= STAGED_SNAPSHOT_BYTES or (term := log.term_at(index)) is None:
                return driver.save_snapshot(index, body)
            return await self._stage_and_save(driver, SnapshotData(index, term, body, log.voters_at(index)))

    async def _stage_and_save(self, driver: Driver, snapshot: SnapshotData) -> asyncio.Future[None] | None:
        """Write a large snapshot in its own thread, so that the writer continues to append meanwhile (S15)."""
        loop, thread = asyncio.get_running_loop(), ThreadPoolExecutor(1, thread_name_prefix="flyq-snapshot")
        try:
            await loop.run_in_executor(thread, self._store.stage_snapshot, snapshot)
        except FlyqError as error:
            if not isinstance(error, StorageFull):
                self._fail(error)  # RF2
            raise
        else:
            self._check_open()
            if (saved := driver.save_snapshot(snapshot.index, snapshot.body)) is not None:
                await asyncio.wait([saved])
            return saved
        finally:
            discarded = loop.run_in_executor(thread, self._store.discard_staged)
            thread.shutdown(wait=False)
            await discarded

    def _set_snapshot_interval(self, snapshot_size: int) -> None:
        """A longer interval writes fewer snapshots, but a restart replays more of the journal."""
        interval = max(self._least_interval, min(snapshot_size // 2, MAX_JOURNAL_SNAPSHOT_BYTES))
        self._snapshot_bytes = self._snapshot_due_bytes = interval

    def _on_applied(self, index: int) -> None:
        """Start a snapshot if one is due."""
        driver = self._driver
        if (
            driver is not None
            and driver.appended_bytes >= self._snapshot_due_bytes
            and self._accepts_proposals
            and not driver.is_snapshot_pending
            and (self._snapshot_task is None or self._snapshot_task.done())
        ):
            self._snapshot_task = start_loop("flyq-raft-snapshot", self._take_due_snapshot, on_failure=self._fail)

    async def _take_due_snapshot(self) -> None:
        try:
            await self._queue_snapshot()
        except FlyqError:
            # If the disk check failed, retry once the journal has grown by another `snapshot_bytes`. If the state
            # machine failed, the applier has already called `_fail`.
            self._snapshot_due_bytes = self._require_driver().appended_bytes + self._snapshot_bytes
        else:
            self._snapshot_due_bytes = self._snapshot_bytes

    # -- failure --------------------------------------------------------------------------------------------

    def _fail(self, error: FlyqError) -> None:
        """Stop the node and report its first fatal error (RF2). Connections are closed so that peers see it as down."""
        if self._failure is not None:
            return
        self._failure = error
        self._applier.stop()
        if self._driver is not None:
            self._driver.stop()
        self._fail_pending(OutcomeUnknown(f"{error.message}; it is not known whether the command took effect"))
        if not self._started:
            return  # `start` raises it
        _log.critical("Raft stopped after a fatal error: %s", error.message)
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._transport.stop())
        try:
            self._on_failure(error)
        except Exception as raised:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "the Raft failure callback raised an exception", "exception": raised}
            )

    def _fail_pending(self, error: OutcomeUnknown) -> None:
        """Fail all pending proposals and snapshots, each exactly once (RF13)."""
        self._tickets.fail_pending(error)
        if self._driver is not None:
            self._driver.fail_pending(self._failure or error)
