"""Runs the Raft state machine with a clock.

The machine is built on PySyncObj. Before importing this module, call `pysyncobj_guard.check_library`, which verifies
that the pinned version of PySyncObj is installed.
"""

from __future__ import annotations

from collections.abc import Callable

from flyq.host.clock import Clock
from flyq.raft.core.machine import Machine
from flyq.raft.machine_types import Event, LoadedState, Propose, RaftConfig, Ready, Received, Tick
from flyq.raft.messages import Message


class Engine:
    """Timestamps events and batches the proposals that arrive between two calls of `take_ready`."""

    def __init__(self, config: RaftConfig, loaded: LoadedState, clock: Clock, random: Callable[[], float]) -> None:
        self._clock = clock
        self.machine = Machine(config, loaded, self.now(), random)
        self._queued: list[Propose] = []

    def now(self) -> int:
        """Return the time in microseconds, on a monotonic clock that keeps running while the host is suspended."""
        return int(self._clock.monotonic() * 1_000_000)

    def propose(self, ticket: int, kind: int, command: bytes, expires_at: int) -> None:
        """Queue a proposal; the next `take_ready` submits it.

        `ticket` identifies the proposal in its outcome. `expires_at` is the time, as returned by `now`, at which the
        caller stops waiting.
        """
        self._queued.append(Propose(ticket, command, expires_at, kind))

    def tick(self) -> None:
        """Handle timeouts."""
        self.handle(Tick())

    def receive(self, peer: int, process_id: bytes, message: Message) -> None:
        """Deliver a message from an authenticated peer."""
        self.handle(Received(peer, process_id, message))

    def handle(self, event: Event) -> None:
        """Deliver an event with the current time."""
        self.machine.handle(event, self.now())

    def take_ready(self) -> Ready:
        """Submit the queued proposals, and return the machine's new outputs, such as disk writes and messages."""
        if self._queued:
            queued, self._queued = self._queued, []
            self.machine.propose(queued, self.now())
        return self.machine.ready()
