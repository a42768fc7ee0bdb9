"""The pending transaction changes of one command, layered over the immutable cluster metadata (the image)."""

from __future__ import annotations

import heapq
from collections.abc import Collection

from msgspec.structs import replace

from flyq.metadata.controller.group_draft import PartitionDraft
from flyq.metadata.controller.group_membership import groups_of
from flyq.metadata.image.dropped_ids import LastProducer
from flyq.metadata.image.group_image import PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.marker_history import LogPosition, MarkerHistory, ReportedMarker
from flyq.metadata.image.records import Record, TransactionsChanged
from flyq.metadata.image.transaction_image import (
    EMPTY,
    NO_PARTITIONS,
    Cause,
    Ending,
    TransactionDecision,
    TransactionHistory,
    TransactionState,
    producer_number,
    transaction_cost,
)
from flyq.model.errors import TransactionLimitReached, TransactionNotReady
from flyq.model.feature_levels import TRANSACTION_HISTORY_LEVEL
from flyq.model.limits import MAX_TRANSACTION_OPERATIONS, MAX_TRANSACTION_STATE_BYTES, MAX_TRANSACTIONAL_IDS

EVICTION_CANDIDATES = 2 * MAX_TRANSACTION_OPERATIONS
"""How many eviction candidates one scan of all ids collects. This is enough for a whole command, because each of its
operations changes at most two ids."""


class TransactionsDraft:
    """The changes that the command at Raft `index` makes to transactional ids and to the groups' offsets.

    A draft has no rollback, so an operation must finish its checks before it changes anything.
    """

    def __init__(self, image: MetadataImage, index: int, time_ms: int = 0) -> None:
        self.image, self.index, self.time_ms = image, index, time_ms
        self.committed_bytes = 0
        """The estimated size of the offsets that this command has committed."""
        self.keeps_history = image.feature_level >= TRANSACTION_HISTORY_LEVEL
        self._before = image.transactions
        self._dropped: dict[bytes, LastProducer] = {}
        self._markers: dict[PartitionKey, MarkerHistory | None] = {}
        self._changes: dict[bytes, TransactionState | None] = {}
        self._count, self._size, self._oldest = len(self._before.ids), self._before.size, self._before.oldest
        self._scanned = False
        self._taken_numbers: set[int] = set()
        self._offsets_partitions: dict[int, PartitionDraft] = {}

    def get(self, name: bytes) -> TransactionState | None:
        """Return the state of a transactional id, if it exists."""
        return self._changes[name] if name in self._changes else self._before.get(name)

    def put(self, state: TransactionState) -> TransactionState:
        """Store an id's state, and return it as stored."""
        before = self.get(state.transactional_id)
        self._count += before is None
        self._size += transaction_cost(state) - transaction_cost(before)
        state = replace(state, index=self.index, updated_ms=max(state.updated_ms, self.time_ms))
        self._changes[state.transactional_id] = state
        return state

    def remove(self, state: TransactionState) -> None:
        """Remove an idle id, and remember its last producer (T2)."""
        self._count -= 1
        self._changes[state.transactional_id] = None
        if self.keeps_history:
            self._dropped[state.transactional_id] = state.last_producer

    def may_resume(self, name: bytes, producer_id: int, epoch: int) -> bool:
        """T2: return whether a producer may create its id again, because no other producer has replaced it."""
        dropped = self._before.history.dropped
        last = self._dropped.get(name) or dropped.get(name)
        return dropped.is_complete if last is None else last.matches(producer_id, epoch)

    def record_marker(self, partition: PartitionKey, decision: TransactionDecision, end: LogPosition) -> None:
        """T11: remember that the marker of `decision` ends at or before `end`."""
        history = self._markers.get(partition) or self._before.history.markers_in(partition)
        if history is None:  # any earlier marker may be an abort marker
            history = MarkerHistory(older_aborts_end=end)
        marker = ReportedMarker(decision.producer_id, decision.producer_epoch, end)
        self._markers[partition] = history.with_marker(marker, decision.index, commit=decision.commit)

    def forget_markers(self, topic_ids: Collection[int]) -> None:
        """Forget the markers of deleted topics."""
        if topic_ids:
            self._markers.update((key, None) for key in self._before.history.markers if key[0] in topic_ids)

    def check_capacity(self, state: TransactionState) -> None:
        """Raise `TransactionLimitReached` if storing `state` would exceed the memory limit for all transactions."""
        extra_bytes = transaction_cost(state) - transaction_cost(self.get(state.transactional_id))
        if extra_bytes > 0 and self._size + extra_bytes > MAX_TRANSACTION_STATE_BYTES:
            raise TransactionLimitReached(
                f"unfinished transactions have reached the limit of {MAX_TRANSACTION_STATE_BYTES} bytes of metadata; "
                "end open transactions, and check for partitions without a leader"
            )

    def make_room_for_id(self) -> None:
        """If the number of ids is at its limit, evict the idle id that was changed longest ago.

        An id is idle if it has no open transaction and awaits no marker. Raises `TransactionLimitReached` if no id is
        idle.
        """
        while self._count >= MAX_TRANSACTIONAL_IDS:
            if not self._oldest and not self._scanned:
                # An id that becomes idle later has a higher index than these candidates, so they stay the oldest.
                idle = ((state.index, name) for name, state in self._before.ids.items() if not state.is_active)
                self._oldest, self._scanned = tuple(reversed(heapq.nsmallest(EVICTION_CANDIDATES, idle))), True
            if not self._oldest:
                raise TransactionLimitReached(
                    f"the cluster has {MAX_TRANSACTIONAL_IDS} transactional ids, the limit, and all of them are in use"
                )
            (index, name), self._oldest = self._oldest[-1], self._oldest[:-1]
            if (state := self.get(name)) is not None and state.index == index:
                self.remove(state)

    def check_new_producer_id(self, producer_id: int | None) -> int:
        """Claim and return the command's new producer id. Raises `TransactionNotReady` if it is missing or in use."""
        if producer_id is None or not self.claim_producer_id(producer_id):
            raise TransactionNotReady("the transactional id needs a new producer id; retry", {"new_producer_id": True})
        return producer_id

    def claim_producer_id(self, producer_id: int) -> bool:
        """Claim a producer id for one transactional id. Returns False if it is in use."""
        if producer_number(producer_id) in self._taken_numbers or self._before.uses_number(producer_id):
            return False
        self._taken_numbers.add(producer_number(producer_id))
        return True

    def offsets_partition(self, group: bytes) -> PartitionDraft:
        """Return the draft of the `__consumer_offsets` partition that holds the group."""
        partition = groups_of(self.image).partition_of(group)
        if partition.number not in self._offsets_partitions:
            self._offsets_partitions[partition.number] = PartitionDraft(partition, self.index)
        return self._offsets_partitions[partition.number]

    def decide(self, state: TransactionState, cause: Cause) -> TransactionState:
        """Return `state` with any open transaction committed or aborted (T4). Free the memory reserved for its offsets.

        A partition that still awaits the marker of an earlier transaction keeps that earlier decision, because it has
        accepted no writes from this transactional id since then (T5).
        """
        for (group, _, _), pending in state.offsets.items():
            self.offsets_partition(group).reserved -= pending.reserved
        decision = TransactionDecision(self.index, cause == "commit", state.producer_id, state.producer_epoch)
        # T1: delayed offsets of an aborted transaction must not join the next one. Other causes fence them by epoch.
        stamps_offsets = cause == "abort" or (cause != "commit" and not self.keeps_history)
        return replace(
            state,
            ended=Ending(cause, state.producer_id, state.producer_epoch),
            offsets_stamp=self.index if stamps_offsets else state.offsets_stamp,
            opened=0,
            started_ms=0,
            partitions=NO_PARTITIONS,
            offsets=EMPTY,
            unmarked={**dict.fromkeys(state.partitions, decision), **state.unmarked} or EMPTY,
        )

    def fence(self, state: TransactionState, cause: Cause) -> TransactionState:
        """T2: abort the open transaction and raise the epoch, in one step."""
        return self.put(replace(self.decide(state, cause), producer_epoch=state.producer_epoch + 1))

    def records(self) -> tuple[Record, ...]:
        """Return the metadata records of all changes."""
        if not self._changes and not self._markers:
            return ()
        groups = [
            record for _, draft in sorted(self._offsets_partitions.items()) for record in draft.record(self.image)
        ]
        return (TransactionsChanged(self._changes, self._oldest, self._changed_history()), *groups)

    def _changed_history(self) -> TransactionHistory | None:
        if not self._markers and not self._dropped:
            return None
        history = self._before.history
        markers, dropped = history.markers.changed(self._markers), history.dropped.with_dropped(self._dropped)
        return replace(history, markers=markers, dropped=dropped)
