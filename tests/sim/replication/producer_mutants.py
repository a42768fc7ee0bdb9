"""Mutants of the idempotent producer rules (P1 to P5, F6); see `mutants`."""

from __future__ import annotations

from typing import Any

from flyq.metadata.commands.commands import AllocateProducerIds, BumpProducerEpoch
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller import cluster, controller
from flyq.model.errors import FencedProducer, FlyqError, OutOfOrderSequence, UnknownProducer
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.core.produce import ProduceQueue
from flyq.storage.log import log as log_module
from flyq.storage.log import recovery
from flyq.storage.log.log import Log
from flyq.storage.log.producer_state import ProducerStateManager
from flyq.storage.producers import state as producer_state
from flyq.storage.producers.evictions import EvictedProducers
from flyq.storage.producers.sequence_check import check_sequences
from flyq.storage.producers.state import ProducerTable
from flyq.storage.producers.window import ENTRY_SIZE, ProducerState, SeenBatch
from tests.sim.mutant_runner import Patches
from tests.sim.replication.mutant_registry import mutant


@mutant
def p1_blocks_of_ids_overlap() -> Patches:
    """P1, M6: a block of producer ids overlaps the previous block."""

    def overlap(image: Any, index: int, command: Any) -> Any:
        records, _ = cluster.allocate_producer_ids(image, index, command)
        first = max(0, image.producers.next_id - 1)
        return records, Reply({"first": first, "count": command.count})

    yield controller, "_HANDLERS", {**controller._HANDLERS, AllocateProducerIds: overlap}


@mutant
def p1_epochs_are_reused() -> Patches:
    """P1, M6: the epoch of a producer is not raised."""

    def same(image: Any, index: int, command: Any) -> Any:
        records, _ = cluster.bump_producer_epoch(image, index, command)
        return records, Reply({"producer_id": command.producer_id, "epoch": command.epoch})

    yield controller, "_HANDLERS", {**controller._HANDLERS, BumpProducerEpoch: same}


@mutant
def p3_combined_requests_are_checked_separately() -> Patches:
    """P3: requests that share a write are not checked against each other, so a quick retry is appended twice."""

    def separately(self: Log, batches: Any) -> Any:
        if len(batches) == 1:
            return check(self, batches)
        return next(filter(None, (check(self, [batch]) for batch in batches)), None)

    check = Log.check_sequences
    yield Log, "check_sequences", separately


@mutant
def p2_followers_skip_producer_state() -> Patches:
    """P2: followers do not update producer state when they append."""
    append = Log.append_stamped

    def forget(self: Log, *args: Any) -> Any:
        kept, self._producer_state.table = self.producers, ProducerTable()
        try:
            return append(self, *args)
        finally:
            self._producer_state.table = kept

    yield Log, "append_stamped", forget


@mutant
def p2_truncation_keeps_producer_state() -> Patches:
    """P2, F5: truncation does not roll back producer state."""
    load = ProducerStateManager.load
    yield ProducerStateManager, "load", lambda self, *args: (self.table, *load(self, *args)[1:])


@mutant
def p2_startup_restores_nothing() -> Patches:
    """P2: producer state is not restored at startup."""
    yield recovery, "restore", lambda *args: ProducerTable()


@mutant
def p2_startup_restores_only_snapshots() -> Patches:
    """P2: the batches after the newest snapshot are not replayed at startup."""
    restore = recovery.restore
    yield (
        recovery,
        "restore",
        lambda fs, directory, segments, end, *more: restore(
            fs, directory, segments[:-1] or segments, min(end, segments[-1].base_offset), *more
        ),
    )


@mutant
def f6_reset_ignores_producer_state() -> Patches:
    """F6, P2: a follower that is reset ignores the leader's producer snapshot."""
    reset = Log.reset_to
    yield Log, "reset_to", lambda self, offset, *, producers=(), **more: reset(self, offset, **more)


@mutant
def f6_reset_receives_current_windows() -> Patches:
    """F6, P2: the leader derives the producer state at its log start from its current windows (found by seed 20422)."""

    def from_current_windows(self: Log, start: int) -> Any:
        rows = []
        for number, epoch, idle, window in self.producers.rows(self._now_ms()):
            size = ENTRY_SIZE
            entries = [window[position : position + size] for position in range(0, len(window), size)]
            below = b"".join(entry for entry in entries if int.from_bytes(entry[8:], "big") < start)
            if below:
                rows.append((number, epoch, idle, below))
        return rows

    yield Log, "producer_rows", from_current_windows


def _accepting(*errors: type[FlyqError]) -> Any:
    """Return a sequence check that accepts the batches it should reject with one of `errors`."""

    def lenient(table: Any, batches: Any, now_ms: int) -> Any:
        try:
            return check_sequences(table, batches, now_ms)
        except errors:
            return None

    return lenient


@mutant
def p3_duplicates_are_appended() -> Patches:
    """P3: a duplicate batch is appended again."""

    def again(table: Any, batches: Any, now_ms: int) -> None:
        check_sequences(table, batches, now_ms)

    yield log_module, "check_sequences", again


@mutant
def p3_gaps_are_accepted() -> Patches:
    """P3: a batch is appended although an earlier one is missing."""
    yield log_module, "check_sequences", _accepting(OutOfOrderSequence)


@mutant
def p3_old_epochs_are_accepted() -> Patches:
    """P3: a fenced producer can still write."""
    yield log_module, "check_sequences", _accepting(FencedProducer)


@mutant
def p3_unknown_producers_are_accepted() -> Patches:
    """P3: an unknown producer may start at any sequence. Only expired producers reveal this (P4)."""
    yield log_module, "check_sequences", _accepting(UnknownProducer)


@mutant
def p3_only_the_newest_batch_is_known() -> Patches:
    """P3: the window is one batch deep."""

    def newest(self: ProducerState, first: int, last: int) -> int:
        seen: SeenBatch = self.batches[-1]
        return seen.base_offset if (seen.first, seen.last) == (first, last) else -1

    yield ProducerState, "offset_of", newest


@mutant
def p3_duplicates_get_the_newest_offset() -> Patches:
    """P3: a duplicate is acknowledged with the offset of the newest batch."""
    offset_of = ProducerState.offset_of

    def newest(self: ProducerState, first: int, last: int) -> int:
        return self.batches[-1].base_offset if offset_of(self, first, last) >= 0 else -1

    yield ProducerState, "offset_of", newest


@mutant
def p3_duplicates_are_acknowledged_early() -> Patches:
    """P3, L6: the response to a duplicate does not wait for the high watermark."""
    wait = ProduceQueue._await_acks

    def respond_early(
        self: ProduceQueue, queued: Any, end: int, base: int, next_offset: int, offsets: Any = (), **flags: bool
    ) -> None:
        if end < self._store.log.log_end_offset or base < self._store.log.log_end_offset - 5:
            self._store.out.outcomes.append(WriteOutcome(queued.request, base, next_offset, offsets=offsets))
        else:
            wait(self, queued, end, base, next_offset, offsets, **flags)

    yield ProduceQueue, "_await_acks", respond_early


@mutant
def p4_producers_expire_early() -> Patches:
    """P4: producers expire after a twentieth of the expiry time."""
    live, expire = ProducerTable.live, ProducerTable.expire

    def later(now_ms: int) -> int:
        return now_ms + producer_state.PRODUCER_EXPIRY_MS * 19 // 20

    yield ProducerTable, "live", lambda self, number, now_ms: live(self, number, later(now_ms))
    yield ProducerTable, "expire", lambda self, now_ms: expire(self, later(now_ms))


@mutant
def p4_producers_never_expire() -> Patches:
    """P4: idle producers never expire."""
    yield ProducerTable, "expire", lambda self, now_ms: 0
    yield ProducerTable, "live", lambda self, number, now_ms: self.get(number)


@mutant
def p4_sequences_do_not_wrap() -> Patches:
    """P4: sequence numbers do not wrap around."""

    def no_wrap(table: Any, batches: Any, now_ms: int) -> Any:
        for _, header in batches:
            if (
                header.producer_id >= 0
                and header.base_sequence + header.last_offset_delta > producer_state.SEQUENCE_MASK
            ):
                raise OutOfOrderSequence
        return check_sequences(table, batches, now_ms)

    yield log_module, "check_sequences", no_wrap


@mutant
def p2_new_epoch_keeps_the_window() -> Patches:
    """P3: the window of an older epoch stays when a higher one begins."""
    appended = ProducerTable.appended

    def keep(self: ProducerTable, number: int, epoch: int, first: int, delta: int, base: int, now_ms: int) -> None:
        before = self.get(number)
        appended(self, number, epoch, first, delta, base, now_ms)
        state = self._recent[number]
        if before is not None and before.epoch != epoch:
            state.window = (before.window + state.window)[-5 * ENTRY_SIZE :]

    yield ProducerTable, "appended", keep


@mutant
def p2_snapshots_omit_evicted_ids() -> Patches:
    """P2, F6: evicted ids are lost in a restart, a truncation or a reset."""
    yield EvictedProducers, "rows", lambda self, now_ms: []


@mutant
def p3_evicted_producers_are_accepted() -> Patches:
    """P3: the retry of an evicted producer's first batch is appended again."""

    def accept(table: Any, batches: Any, now_ms: int) -> Any:
        header = batches[0][1]
        if header.base_sequence == 0 and table.live(header.producer_id, now_ms) is None:
            return None
        return check_sequences(table, batches, now_ms)

    yield log_module, "check_sequences", accept
