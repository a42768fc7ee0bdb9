"""Apply committed entries to the state machine, yielding to the event loop between time slices (RF12, RF14)."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Protocol, TypeAlias

from flyq.host.clock import Clock
from flyq.model.errors import CorruptState, FlyqError
from flyq.model.limits import MIB
from flyq.raft.interfaces import AppliedCallback, FailureCallback, NodeMustEnd, RestoredCallback, StateMachine
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import SnapshotData
from flyq.raft.snapshot_body import SnapshotBody, SnapshotParts

SLICE_SECONDS = 0.005
SLICE_ENTRIES = 256
SNAPSHOT_SLICE_SECONDS = 0.002
"""Serializing alternates with pauses of this length, because a replicated write needs many event loop iterations."""
SNAPSHOT_DOUBLING_BYTES = 16 * MIB
"""The slices double whenever this much is applied meanwhile, so that the journal stays far below its size limit."""

ResultCallback: TypeAlias = Callable[[int, Any], None]


class EntrySource(Protocol):
    """The Raft log entries that are kept in memory."""

    def entries(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last`, inclusive."""
        ...


class Applier:
    """Applies entries to one state machine and notifies its subscribers. Stops permanently after a failure (RF2)."""

    def __init__(
        self,
        machine: StateMachine,
        clock: Clock,
        on_result: ResultCallback,
        on_failure: FailureCallback,
        on_progress: Callable[[int], None],
    ) -> None:
        """`on_progress` is called with the applied index after each time slice."""
        self.index = 0
        """The index of the last applied entry, including no-ops."""
        self.last_command = 0
        """The index of the last applied command (not counting no-ops), or of a snapshot that was restored after it."""
        self._on_progress = on_progress
        self._machine = machine
        self._clock = clock
        self._on_result = on_result
        self._on_failure = on_failure
        self._subscribers: list[tuple[AppliedCallback, RestoredCallback | None]] = []
        self._source: EntrySource | None = None
        self._commit = self._applied_bytes = 0
        self._scheduled = False
        """Whether a time slice is scheduled or running."""
        self._stopped = False
        self._preparing: asyncio.Future[None] | None = None
        self._prepared_index = 0
        self._waiting_snapshot: SnapshotData | None = None
        self._drained: asyncio.Future[None] | None = None

    def subscribe(self, applied: AppliedCallback, restored: RestoredCallback | None) -> None:
        """See `Consensus.subscribe`."""
        self._subscribers.append((applied, restored))

    def restore(self, snapshot: SnapshotData) -> None:
        """Restore a snapshot if it is ahead of `self.index` (RF5). State machine and subscriber errors propagate."""
        if snapshot.index <= self.index:
            return
        self._machine.restore(snapshot.body[:], snapshot.index)
        self.index = self.last_command = snapshot.index
        for _, restored in self._subscribers:
            if restored is not None:
                restored(snapshot.index)

    def install(self, snapshot: SnapshotData) -> None:
        """Like `restore`, but after any preparation that the snapshot needs. No entries are applied until then."""
        if snapshot.index <= self.index:
            return
        if self._preparing is not None:
            self._waiting_snapshot = snapshot
        elif (work := self._machine.restore_preparation(snapshot.body[:])) is None:
            self.restore(snapshot)
        else:
            self._prepare(snapshot.index, work, snapshot)

    def commit(self, source: EntrySource, index: int, *, at_once: bool = False) -> None:
        """Schedule the entries up to `index` to be applied. `source` must hold all that are not yet applied.

        With `at_once`, the first time slice runs in this call, unless one is already scheduled or running.
        """
        self._source = source
        self._commit = max(self._commit, index)
        if self.index < self._commit:
            self._schedule(at_once=at_once)

    async def drained(self) -> None:
        """Wait until all committed entries are applied or the applier stops. Only one caller may wait at a time."""
        if self.index < self._commit and not self._stopped:
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained

    def stop(self) -> None:
        """Stop applying entries, permanently."""
        self._stopped = True
        if self._preparing is not None:
            self._preparing.cancel()
        self._notify_drained()

    def _notify_drained(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    async def capture(self) -> tuple[int, SnapshotBody]:
        """Return the current `index` and the serialized state as of it. Entries continue to be applied meanwhile.

        If the state machine fails, call `on_failure` and raise `FlyqError`.
        """
        index, bytes_before = self.index, self._applied_bytes
        parts, part = [], io.BytesIO()
        try:
            deadline = self._clock.monotonic() + SNAPSHOT_SLICE_SECONDS
            for piece in self._machine.snapshot_pieces():
                part.write(piece)
                if part.tell() >= MIB:  # growing one buffer would copy all of it
                    parts.append(part.getvalue())
                    part = io.BytesIO()
                if self._clock.monotonic() >= deadline:
                    await asyncio.sleep(SNAPSHOT_SLICE_SECONDS)
                    doublings = (self._applied_bytes - bytes_before) // SNAPSHOT_DOUBLING_BYTES
                    deadline = self._clock.monotonic() + SNAPSHOT_SLICE_SECONDS * 2**doublings
            if not parts:
                return index, part.getvalue()
            return index, SnapshotParts([*parts, part.getvalue()])
        except Exception as error:
            failure = state_machine_failure(index, error)
            self._fail(failure)
            raise failure from error

    def _schedule(self, *, at_once: bool = False) -> None:
        if self._scheduled or self._stopped or self._preparing is not None:
            return
        self._scheduled = True
        if at_once:
            self._apply_slice()
        else:
            asyncio.get_running_loop().call_soon(self._apply_slice)

    def _apply_slice(self) -> None:
        """Apply entries for about SLICE_SECONDS, then yield to the event loop."""
        deadline = self._clock.monotonic() + SLICE_SECONDS
        while self.index < self._commit and not self._stopped and self._preparing is None:
            assert self._source is not None
            entries = self._source.entries(self.index + 1, min(self._commit, self.index + SLICE_ENTRIES))
            if not entries or not self._apply(entries, deadline):
                break
        self._scheduled = False
        if not self._stopped:
            self._on_progress(self.index)
        if not self._stopped and self.index < self._commit:
            self._schedule()
        elif self._drained is not None:
            self._notify_drained()

    def _apply(self, entries: tuple[Entry, ...], deadline: float) -> bool:
        """Apply entries in order. Return False if `deadline` has passed, an entry must wait or the applier stops."""
        for entry in entries:
            try:
                if not self._apply_entry(entry):
                    return False
            except Exception as error:
                self._fail(state_machine_failure(entry.index, error))
                return False
            if self._stopped or self._clock.monotonic() >= deadline:
                return False
        return True

    def _prepare(self, index: int, work: Callable[[], None], snapshot: SnapshotData | None = None) -> None:
        # Not the default executor, where metadata would wait behind clients' requests.
        thread = ThreadPoolExecutor(1, thread_name_prefix="flyq-prepare")
        self._prepared_index, self._preparing = index, asyncio.wrap_future(thread.submit(work))
        self._preparing.add_done_callback(partial(self._on_prepared, snapshot))
        thread.shutdown(wait=False)

    def _on_prepared(self, snapshot: SnapshotData | None, work: asyncio.Future[None]) -> None:
        self._preparing, waiting, self._waiting_snapshot = None, self._waiting_snapshot, None
        if work.cancelled():
            return
        try:
            work.result()
            # Also if a newer snapshot waits: a steady supply of them must not keep the state from advancing.
            if snapshot is not None and not self._stopped:
                self.restore(snapshot)
            if waiting is not None and not self._stopped:
                self.install(waiting)
        except Exception as error:
            if not self._stopped:
                index = self._prepared_index
                self._fail(error if isinstance(error, CorruptState) else state_machine_failure(index, error))
        self._apply_slice()

    def _apply_entry(self, entry: Entry) -> bool:
        """Apply an entry. If it needs a `StateMachine.preparation`, start that instead and return False."""
        index = entry.index
        if entry.kind != KIND_COMMAND:
            self.index = index
            self._on_result(index, None)
            return True
        if index != self._prepared_index and (work := self._machine.preparation(index, entry.command)) is not None:
            self._prepare(index, work)
            return False
        result = self._machine.apply(index, entry.command)
        self.index = self.last_command = index
        self._applied_bytes += len(entry.command)
        self._on_result(index, result)
        for applied, _ in self._subscribers:
            applied(index, result)
        return True

    def _fail(self, error: FlyqError) -> None:
        self._stopped = True
        self._on_failure(error)


def state_machine_failure(index: int, error: Exception) -> FlyqError:
    """Convert an exception from the state machine or a subscriber into the node's fatal error."""
    if isinstance(error, NodeMustEnd):
        return error
    failure = FlyqError(
        f"the state machine or a subscriber raised {type(error).__name__} at index {index}: {error}; the broker is "
        "stopping to keep its metadata consistent; this is a bug in FlyQ, please report it"
    )
    failure.__cause__ = error
    return failure
