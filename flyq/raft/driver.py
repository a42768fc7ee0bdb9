"""Run the Raft machine on the event loop (RF1).

The machine is the Raft algorithm without I/O, and the engine wraps it. A turn executes the machine's outputs: disk
writes (steps), messages to send and entries to apply. The messages and proposals of one loop iteration share a turn,
which batches writing, sending and applying. A completed write has its turn at once, because clients wait for it. A
20 ms timer checks the timeouts. An exception in a turn stops the node and is reported once (RF2).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVarTuple

import msgspec

from flyq.host.clock import Clock
from flyq.model.errors import FlyqError, StorageFull
from flyq.net.peer.transport import Hello, Transport
from flyq.raft import messages
from flyq.raft.applier import Applier
from flyq.raft.core.raft_log import total_cost
from flyq.raft.deferred import DeferredOutputs
from flyq.raft.interfaces import FailureCallback
from flyq.raft.machine_types import (
    AppendGroup,
    Event,
    HistorySeen,
    Leadership,
    PeerDown,
    PeerUp,
    Ready,
    Role,
    SaveSnapshot,
    SnapshotTaken,
    Stalled,
    Step,
    StepDone,
)
from flyq.raft.snapshot_body import SnapshotBody
from flyq.raft.tickets import TicketTable
from flyq.raft.writer import ClusterWriter

if TYPE_CHECKING:
    from flyq.raft.core.engine import Engine

_log = logging.getLogger("flyq.raft")
_Arguments = TypeVarTuple("_Arguments")

TICK_SECONDS = 0.02
SOLE_VOTER_TICK_SECONDS = 1.0
"""A sole voter without peers sends no heartbeats; its timer only expires proposals and checks the writer."""
LATE_SECONDS = 0.2
"""A timer this late means that the event loop stalled. No broker code may block the loop for this long (RF16)."""


class Driver:
    """Connects a running node's engine to its writer, transport and applier. Implements `transport.Receiver`.

    `hello` is this node's handshake message; `own_hello` returns a copy, with `rejoin` set while the node must catch up
    before it may vote (RF18). `fail` is called as soon as a fatal error occurs.
    """

    def __init__(
        self,
        engine: Engine,
        writer: ClusterWriter,
        transport: Transport,
        applier: Applier,
        tickets: TicketTable,
        hello: Hello,
        clock: Clock,
        fail: FailureCallback,
        on_voters_changed: Callable[[], None],
    ) -> None:
        self.engine = engine
        self.stalls = 0
        """How often the loop was late by more than 200 ms."""
        self.worst_stall = 0.0
        """The longest stall, in seconds."""
        self.leader_changes = 0
        self.unwritten_bytes = 0
        """Bytes of entries that the writer has not made durable yet."""
        self.appended_bytes = 0
        """Bytes of entries given to the writer since this node's last snapshot. The count spans restarts."""
        self.waiting_for_space = False
        """Whether the writer is blocked by a full disk."""
        self._writer, self._transport = writer, transport
        self._applier, self._tickets = applier, tickets
        self.hello, self._clock, self._fail = hello, clock, fail
        self._loop = asyncio.get_running_loop()
        self._deferred = DeferredOutputs()
        self._process_ids: dict[int, bytes] = {}
        self._snapshot_writes: dict[int, asyncio.Future[None]] = {}
        self._unwritten: list[tuple[int, int]] = []
        self._watchers: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []
        self._scheduled = self._stopped = False
        self._on_voters_changed = on_voters_changed
        self._voters = engine.machine.voters
        self._start_timer()
        if self._alone:
            self._loop.call_soon(self.tick)

    # -- turns ----------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a turn for the next event loop iteration."""
        if not self._scheduled and not self._stopped:
            self._scheduled = True
            self._loop.call_soon(self._run_scheduled_turn)

    def handle(self, event: Event) -> None:
        """Deliver an event to the machine and schedule a turn."""
        self._run(self.engine.handle, event)
        self.wake()

    def turn(self) -> None:
        """Run a turn immediately."""
        self._run(self._turn)

    def tick(self) -> None:
        """Check the timeouts, and run a turn."""
        self._run(self.engine.tick)
        self._run(self._turn)

    def stop(self) -> None:
        """Stop running turns and wake the callers of `until`. Idempotent."""
        self._stopped = True
        self._writer.put(self._deferred.take_steps())
        self._timer.cancel()
        for _, future in self._watchers:
            if not future.done():
                future.set_result(None)
        self._watchers.clear()

    def fail_pending(self, error: FlyqError) -> None:
        """Fail the pending snapshot writes with `error`."""
        for future in self._snapshot_writes.values():
            if not future.done():
                future.set_exception(type(error)(error.message, dict(error.details)))
                future.exception()  # mark it as retrieved: the caller may have been cancelled
        self._snapshot_writes.clear()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition`, which is checked after each turn, holds or the driver stops."""
        while not condition() and not self._stopped:  # it may have changed again before this task resumes
            future: asyncio.Future[None] = self._loop.create_future()
            self._watchers.append((condition, future))
            await future

    def _run_scheduled_turn(self) -> None:
        self._scheduled = False
        self._run(self._turn)

    def _on_timer(self) -> None:
        self.tick()
        self._run(self._release_deferred)
        self._run(self._start_timer)  # first reports a stall during this turn, which the new timer would hide

    def _start_timer(self) -> None:
        self._alone: bool = not self._process_ids and not self.engine.machine.other_voters
        self._tick_seconds: float = SOLE_VOTER_TICK_SECONDS if self._alone else TICK_SECONDS
        self._timer_due_at = self._clock.monotonic() + self._tick_seconds
        self._timer: asyncio.TimerHandle = self._loop.call_later(self._tick_seconds, self._on_timer)

    def _release_deferred(self) -> None:
        self._writer.put(self._deferred.take_steps())
        self._send(self._deferred.take_messages())

    def _run(self, action: Callable[[*_Arguments], object], *arguments: *_Arguments) -> None:
        """Call `action`, unless the driver has stopped. Every entry point uses this.

        An event loop stall is first reported to the machine (RF10), because buffered messages and completed writes can
        run before the overdue timer.
        """
        now = self._clock.monotonic()
        if now - self._timer_due_at >= LATE_SECONDS and not self._stopped:
            self._report_stall(now)
        if self._stopped:
            return
        try:
            action(*arguments)
        except Exception as error:
            self._fail(_as_fatal_error(error))

    def _report_stall(self, now: float) -> None:
        late = now - self._timer_due_at
        self._timer_due_at = now + self._tick_seconds
        self.stalls += 1
        self.worst_stall = max(self.worst_stall, late)
        _log.log(
            logging.WARNING if self.engine.machine.other_voters else logging.DEBUG,  # harmless to a sole voter
            "the event loop stalled for %d ms and Raft could not respond; the loop was blocked, or the host was "
            "suspended or overloaded",
            late * 1000,
            extra={"fields": {"event": "raft_loop_late", "total": self.stalls}},
        )
        self.handle(Stalled(int(late * 1_000_000)))

    def _turn(self) -> None:
        self._process_ready(self.engine.take_ready())
        if self._watchers:
            self._wake_watchers()

    def _wake_watchers(self) -> None:
        waiting, self._watchers = self._watchers, []
        for condition, future in waiting:
            if future.done():
                continue
            if condition():
                future.set_result(None)
            else:
                self._watchers.append((condition, future))

    # -- the machine's outputs --------------------------------------------------------------------------------

    def _process_ready(self, ready: Ready) -> None:
        """Execute the machine's outputs; see `Ready`."""
        machine = self.engine.machine
        steps: Sequence[Step] = ready.steps
        if steps:
            self._track_steps(steps)
            if not self._alone:  # a sole voter ticks too rarely to hold anything back
                steps = self._deferred.filter_steps(steps)
            self._writer.put(steps)
        if ready.messages:
            self._send(self._deferred.filter_messages(ready.messages))
        if ready.restore is not None:
            self._applier.install(ready.restore)
            self._tickets.restored(ready.restore.index)
        for outcome in ready.outcomes:
            self._tickets.outcome(outcome)
        if ready.leadership is not None:
            self._report_leadership(ready.leadership)
        if self._voters != machine.log.voters:
            self._voters = machine.log.voters
            _log.info("the Raft voters are %s", list(self._voters), extra={"fields": {"event": "raft_voters"}})
            self._on_voters_changed()
        # This comes last, because subscribers may deliver events. A new write goes first: its thread needs the GIL.
        self._applier.commit(machine, ready.commit, at_once=not steps)

    def _send(self, outgoing: Sequence[tuple[int, messages.Message]]) -> None:
        previous, body = None, b""
        for peer, message in outgoing:
            # Encode a repeated message only once: all followers that keep up get the same append message.
            if message != previous:
                previous, body = message, messages.encode(message)
            self._transport.send(peer, body)

    def _track_steps(self, steps: Sequence[Step]) -> None:
        for step in steps:
            if isinstance(step, AppendGroup):
                size = total_cost(step.entries)
                self._unwritten.append((step.seq, size))
                self.unwritten_bytes += size
                self.appended_bytes += size
            elif isinstance(step, SaveSnapshot):
                self._snapshot_writes[step.seq] = self._loop.create_future()
                self.appended_bytes = 0

    def _report_leadership(self, leadership: Leadership) -> None:
        if leadership.role in (Role.FOLLOWER, Role.LEADER) and leadership.leader is not None:
            self.leader_changes += 1
            _log.log(
                logging.INFO if self.engine.machine.other_voters else logging.DEBUG,
                "node %d is the Raft leader in term %d",
                leadership.leader,
                leadership.term,
                extra={"fields": {"event": "raft_leader", "leader": leadership.leader, "term": leadership.term}},
            )

    def step_done(self, done: StepDone, *, commit_index_only: bool = False) -> None:
        """Report a completed write.

        Nothing waits for a write that only recorded the commit index, so `commit_index_only` triggers no turn.
        """
        self.waiting_for_space = False
        self._run(self.engine.handle, done)
        if commit_index_only:
            return
        while self._unwritten and self._unwritten[0][0] <= done.seq:
            self.unwritten_bytes -= self._unwritten.pop(0)[1]
        if self._snapshot_writes:
            self._complete_snapshot_writes(done)
        self._run(self._turn)

    def _complete_snapshot_writes(self, done: StepDone) -> None:
        for seq in [seq for seq in self._snapshot_writes if seq <= done.seq]:
            future = self._snapshot_writes.pop(seq)
            if future.done():
                continue
            if done.snapshot_skipped and seq == done.seq:
                _fail_with_storage_full(future, "not enough disk space for a snapshot; nothing was written")
            else:
                future.set_result(None)

    def disk_full(self) -> None:
        """Record that the writer is waiting for disk space.

        Queued snapshots are still written if space is freed, but their callers get `StorageFull` now.
        """
        self.waiting_for_space = True
        for future in self._snapshot_writes.values():
            _fail_with_storage_full(future, "the disk is full; the snapshot is queued behind earlier writes")

    def save_snapshot(self, index: int, body: SnapshotBody) -> asyncio.Future[None] | None:
        """Queue `body`, the state at `index`, as a snapshot and return a future for the write.

        Returns None if a snapshot at that index or a later one exists. On a full disk the future raises `StorageFull`.
        """
        if self.waiting_for_space:
            refused: asyncio.Future[None] = self._loop.create_future()
            _fail_with_storage_full(
                refused, "the disk is full and other writes are waiting for space; no snapshot was started"
            )
            return refused
        before = set(self._snapshot_writes)
        self.handle(SnapshotTaken(index, body))
        self.turn()
        new_writes = [future for seq, future in self._snapshot_writes.items() if seq not in before]
        return new_writes[0] if new_writes else None

    @property
    def is_snapshot_pending(self) -> bool:
        """Whether a snapshot is being written, or a new one would have to wait for disk space."""
        return bool(self._snapshot_writes) or self.waiting_for_space

    @property
    def applied(self) -> int:
        """The index of the last applied entry, including no-ops."""
        return self._applier.index

    @property
    def proposals(self) -> int:
        """The total number of commands and read barriers proposed on this node."""
        return self._tickets.total_issued

    # -- transport callbacks ------------------------------------------------------------------------------------

    def own_hello(self) -> Hello:
        """See `Receiver.own_hello`."""
        machine = self.engine.machine
        changed = machine.log.voters_changed or machine.recovery > 0
        return msgspec.structs.replace(
            self.hello, rejoin=not machine.full_member, voters_changed=changed, recovery=machine.recovery
        )

    def peer_history(self, hello: Hello) -> None:
        """See `Receiver.peer_history`."""
        self.handle(HistorySeen(hello.node_id, hello.recovery))

    def peer_connected(self, peer: int, hello: Hello) -> None:
        """See `Receiver.peer_connected`."""
        self._process_ids[peer] = hello.process_id
        self._deferred.connection_changed(peer)
        self.handle(PeerUp(peer, hello.incarnation, hello.process_id, hello.rejoin, hello.recovery))
        if self._alone and not self._stopped:
            self._timer.cancel()
            self._start_timer()

    def peer_message(self, peer: int, body: bytes) -> None:
        """See `Receiver.peer_message`."""
        message = messages.decode(body)
        self._run(lambda: self.engine.receive(peer, self._process_ids[peer], message))
        self.wake()

    def peer_lost(self, peer: int) -> None:
        """See `Receiver.peer_lost`."""
        self._process_ids.pop(peer, None)
        self._deferred.connection_changed(peer)
        self.handle(PeerDown(peer))


def _fail_with_storage_full(future: asyncio.Future[None], reason: str) -> None:
    if not future.done():
        future.set_exception(StorageFull(f"{reason}; free some space"))
        future.exception()  # mark it as retrieved: the future may never be awaited


def _as_fatal_error(error: Exception) -> FlyqError:
    """Convert an exception from the Raft code into the node's fatal error."""
    if isinstance(error, FlyqError):
        return error
    failure = FlyqError(
        f"Raft failed with {type(error).__name__}: {error}; the broker is stopping to keep its metadata consistent; "
        "this is a bug in FlyQ, please report it"
    )
    failure.__cause__ = error
    return failure
