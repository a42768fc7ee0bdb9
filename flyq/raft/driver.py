"""Run the Raft machine on the event loop: each turn delivers events and executes the outputs (RF1).

Messages, proposals, completed writes and a 20 ms timer trigger turns. Triggers in one loop iteration share a turn,
which batches writing, sending and applying. An exception in a turn stops the node and is reported once (RF2).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from flyq.host.clock import Clock
from flyq.model.errors import FlyqError, StorageFull
from flyq.net.peer.transport import Hello, Transport
from flyq.raft import messages
from flyq.raft.applier import Applier
from flyq.raft.core.raft_log import total_cost
from flyq.raft.interfaces import FailureCallback
from flyq.raft.machine_types import (
    AppendGroup,
    Event,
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
from flyq.raft.tickets import TicketTable
from flyq.raft.writer import ClusterWriter

if TYPE_CHECKING:
    from flyq.raft.core.engine import Engine

_log = logging.getLogger("flyq.raft")

TICK_SECONDS = 0.02
SOLE_VOTER_TICK_SECONDS = 1.0
"""A sole voter has no heartbeats or election timeouts; its timer only expires proposals and checks the writer."""
LATE_SECONDS = 0.2
"""A timer that late means that the loop stood still: nobody in the broker may hold it for so long (RF16)."""


class Driver:
    """What a node consists of while it runs; a `transport.Receiver`. `hello` is the own one, its `rejoin` left open.
    `fail` hears of the end, before anything else is done."""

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
    ) -> None:
        self.engine = engine
        self.stalls = 0
        """How often the loop was late by more than 200 ms."""
        self.worst_stall = 0.0
        """Seconds."""
        self.leader_changes = 0
        self.unwritten_bytes = 0
        """Bytes of entries that the writer has not made durable yet."""
        self.appended_bytes = 0
        """Bytes of entries given to the writer since this node's last snapshot, those of earlier lives included."""
        self.waits_for_room = False
        """The writer stands still because the disk is full."""
        self._writer, self._transport = writer, transport
        self._applier, self._tickets = applier, tickets
        self.hello, self._clock, self._fail = hello, clock, fail
        self._loop = asyncio.get_running_loop()
        self._lives: dict[int, bytes] = {}
        self._saves: dict[int, asyncio.Future[None]] = {}
        self._unwritten: list[tuple[int, int]] = []
        self._watchers: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []
        self._scheduled = self._stopped = False
        self._tick = TICK_SECONDS if engine.machine.others else SOLE_VOTER_TICK_SECONDS
        self._due = clock.monotonic() + self._tick
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(self._tick, self._on_timer)
        if not engine.machine.others:
            self.wake()

    # -- turns ----------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """A turn, once this pass of the loop is through."""
        if not self._scheduled and not self._stopped:
            self._scheduled = True
            self._loop.call_soon(self._woken)

    def handle(self, event: Event) -> None:
        """Give the machine an event, and a turn soon."""
        if not self._stopped:
            self._check_late()
            self._guarded(lambda: self.engine.handle(event))
            self.wake()

    def turn(self) -> None:
        """A turn, now."""
        if not self._stopped:
            self._check_late()
            self._guarded(self._turn)

    def stop(self) -> None:
        """No more turns; idempotent."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        for _, future in self._watchers:
            if not future.done():
                future.set_result(None)
        self._watchers.clear()

    def give_up(self, error: FlyqError) -> None:
        """Answer who waits for a snapshot."""
        for future in self._saves.values():
            if not future.done():
                future.set_exception(type(error)(error.message, dict(error.details)))
                future.exception()  # the caller may have gone away
        self._saves.clear()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Returns when `condition` holds after a turn, or the driver stops."""
        if not condition() and not self._stopped:
            future: asyncio.Future[None] = self._loop.create_future()
            self._watchers.append((condition, future))
            await future

    def _woken(self) -> None:
        self._scheduled = False
        self.turn()

    def _on_timer(self) -> None:
        self.turn()
        if not self._stopped:
            self._due = self._clock.monotonic() + self._tick
            self._timer = self._loop.call_later(self._tick, self._on_timer)

    def _guarded(self, action: Callable[[], object]) -> None:
        try:
            action()
        except Exception as error:
            self._fail(_broken(error))

    def _check_late(self) -> None:
        """The machine must know that it did not run before it hears anything else (RF10): after a stall the timer is
        not the first to be called, but what waited in the sockets, or the writer's completions."""
        now = self._clock.monotonic()
        late = now - self._due
        if late < LATE_SECONDS or self._stopped:
            return
        self._due = now + self._tick
        self.stalls += 1
        self.worst_stall = max(self.worst_stall, late)
        _log.log(
            logging.WARNING if self.engine.machine.others else logging.DEBUG,  # harmless to a sole voter
            "the event loop stalled for %d ms and Raft could not respond; the loop was blocked, or the host was "
            "suspended or overloaded",
            late * 1000,
            extra={"fields": {"event": "raft_loop_late", "total": self.stalls}},
        )
        self.handle(Stalled(int(late * 1_000_000)))

    def _turn(self) -> None:
        self.engine.tick()
        self._act(self.engine.take_ready())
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

    # -- what the machine asks for ----------------------------------------------------------------------------

    def _act(self, ready: Ready) -> None:
        """In the order of `Ready`."""
        if ready.steps:
            self._count(ready.steps)
            self._writer.put(ready.steps)
        previous, body = None, b""
        for peer, message in ready.messages:
            if message != previous:  # followers that keep up all get the same append
                previous, body = message, messages.encode(message)
            self._transport.send(peer, body)
        if ready.restore is not None:
            self._applier.restore(ready.restore)
            self._tickets.restored(ready.restore.index)
        for outcome in ready.outcomes:
            self._tickets.outcome(outcome)
        self._applier.commit(self.engine.machine, ready.commit)
        if ready.leadership is not None:
            self._tell(ready.leadership)

    def _count(self, steps: Sequence[Step]) -> None:
        for step in steps:
            if isinstance(step, AppendGroup):
                size = total_cost(step.entries)
                self._unwritten.append((step.seq, size))
                self.unwritten_bytes += size
                self.appended_bytes += size
            elif isinstance(step, SaveSnapshot):
                self._saves[step.seq] = self._loop.create_future()
                self.appended_bytes = 0

    def _tell(self, leadership: Leadership) -> None:
        if leadership.role in (Role.FOLLOWER, Role.LEADER) and leadership.leader is not None:
            self.leader_changes += 1
            _log.log(
                logging.INFO if self.engine.machine.others else logging.DEBUG,
                "node %d is the Raft leader in term %d",
                leadership.leader,
                leadership.term,
                extra={"fields": {"event": "raft_leader", "leader": leadership.leader, "term": leadership.term}},
            )

    def step_done(self, done: StepDone, *, hint: bool = False) -> None:
        """The writer is that far; a `hint` alone lets nothing go that waited, so it needs no turn of its own."""
        self.waits_for_room = False
        if hint:
            self._check_late()
            self._guarded(lambda: self.engine.handle(done))
            return
        while self._unwritten and self._unwritten[0][0] <= done.seq:
            self.unwritten_bytes -= self._unwritten.pop(0)[1]
        self.handle(done)
        for seq in [seq for seq in self._saves if seq <= done.seq]:
            future = self._saves.pop(seq)
            if future.done():
                continue
            if done.refused and seq == done.seq:
                _refuse(future, "not enough disk space for a snapshot; nothing was written")
            else:
                future.set_result(None)

    def disk_full(self) -> None:
        """The writer waits for room. A snapshot behind what waits is written when there is some, if ever: its caller
        hears now that there is none."""
        self.waits_for_room = True
        for future in self._saves.values():
            _refuse(future, "the disk is full; the snapshot is queued behind earlier writes")

    def save_snapshot(self, body: bytes) -> asyncio.Future[None] | None:
        """Make `body`, the state after what is applied, a snapshot. None: there is one of that index, or newer.
        `StorageFull` comes out of the future."""
        if self.waits_for_room:
            refused: asyncio.Future[None] = self._loop.create_future()
            _refuse(refused, "the disk is full and other writes are waiting for space; no snapshot was started")
            return refused
        before = set(self._saves)
        self.handle(SnapshotTaken(self._applier.index, body))
        self.turn()
        new = [future for seq, future in self._saves.items() if seq not in before]
        return new[0] if new else None

    @property
    def saving(self) -> bool:
        """Is a snapshot on its way to the disk, or would one wait for room?"""
        return bool(self._saves) or self.waits_for_room

    @property
    def applied(self) -> int:
        """Index of the last entry that was applied here, of whatever kind."""
        return self._applier.index

    @property
    def proposals(self) -> int:
        """How much has been proposed here: commands and barriers."""
        return self._tickets.taken

    # -- the transport's calls ----------------------------------------------------------------------------------

    def own_hello(self) -> Hello:
        """See `Receiver.own_hello`."""
        return msgspec.structs.replace(self.hello, rejoin=not self.engine.machine.full)

    def peer_connected(self, peer: int, hello: Hello) -> None:
        """See `Receiver.peer_connected`."""
        self._lives[peer] = hello.life
        self.handle(PeerUp(peer, hello.incarnation, hello.life, hello.rejoin))

    def peer_message(self, peer: int, body: bytes) -> None:
        """See `Receiver.peer_message`."""
        message = messages.decode(body)
        if self._stopped:
            return
        self._check_late()
        self._guarded(lambda: self.engine.receive(peer, self._lives[peer], message))
        self.wake()

    def peer_lost(self, peer: int) -> None:
        """See `Receiver.peer_lost`."""
        self._lives.pop(peer, None)
        self.handle(PeerDown(peer))


def _refuse(future: asyncio.Future[None], why: str) -> None:
    if not future.done():
        future.set_exception(StorageFull(f"{why}; free some space"))
        future.exception()  # nobody may be waiting


def _broken(error: Exception) -> FlyqError:
    """The failure of a node whose Raft code raised."""
    if isinstance(error, FlyqError):
        return error
    failure = FlyqError(
        f"Raft failed with {type(error).__name__}: {error}; the broker is stopping to keep its metadata consistent; "
        "this is a bug in FlyQ, please report it"
    )
    failure.__cause__ = error
    return failure
