"""The immutable state of transactional ids (T1-T6), with indexes so that no lookup scans all ids.

A *decision* is the commit or abort of a transaction. Each of its partitions is then *unmarked* until the partition's
leader reports that it has written the transaction marker.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any, Literal, TypeAlias

import msgspec

from flyq.metadata.image.dropped_ids import DroppedIds, LastProducer
from flyq.metadata.image.group_image import PartitionKey
from flyq.metadata.image.marker_history import NO_MARKERS, MarkerHistory
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.errors import FencedProducer, FlyqError, UnknownTransactionalId
from flyq.model.limits import PRODUCER_NUMBER_BITS

Cause: TypeAlias = Literal["commit", "abort", "init", "bump", "timeout", "operator", "recovery"]
"""What ended a transaction or an epoch. `init` is a new producer, `bump` is a producer that asked for a new epoch, and
`recovery` is a leader election that may have lost records."""
RESUMABLE: tuple[Cause, ...] = ("commit", "abort", "bump", "timeout", "recovery")
"""If an epoch ended for one of these causes, no other producer has the new epoch. The producer of the ended epoch may
therefore continue in the new one (T2)."""
GroupPartition: TypeAlias = tuple[bytes, int, int]
"""(group, topic id, partition)."""

LAST_EPOCH = 32_766
"""The highest epoch that a transactional producer gets. The next epoch is kept free, so that a producer can always be
fenced without allocating a new producer id (T2)."""

EMPTY: Mapping[Any, Any] = MappingProxyType({})
NO_PARTITIONS: frozenset[PartitionKey] = frozenset()

_FENCED_BECAUSE = MappingProxyType(
    {
        "init": "another producer has started with the same transactional id",
        "bump": "it has been given a new epoch",
        "commit": "its transaction was committed",
        "abort": "its transaction was aborted",
        "timeout": "its transaction exceeded the transaction timeout and was aborted",
        "operator": "an operator aborted its transaction",
        "recovery": "a partition of its transaction may have lost records, so the transaction was aborted",
    }
)


class TransactionDecision(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The outcome that a marker must record (T4). `producer_epoch` is the epoch in which the transaction was open."""

    index: int
    commit: bool
    producer_id: int
    producer_epoch: int


class Ending(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What last ended a transaction or an epoch, and the producer id and epoch that were current until then."""

    cause: Cause
    producer_id: int
    producer_epoch: int


class PendingOffset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An offset that the open transaction will commit (T6).

    `index` is the Raft index at which it was added, and `reserved` the bytes set aside for it in the group state.
    """

    offset: int
    leader_epoch: int
    metadata: bytes
    index: int
    reserved: int


class TransactionState(msgspec.Struct, frozen=True):
    """A transactional id.

    Attributes:
        owner: Identifies the principal to which `producer_id` was issued. Empty if producer ids have no owners.
        index: The Raft index of the last change. The idle id with the lowest one is evicted first.
        updated_ms: When the id was last used. Its expiry is counted from this time.
        init_stamp: The Raft index at which a producer was last initialized. A request to initialize is refused if its
            connection has not seen this index, because the request may be a delayed duplicate (T1).
        control_stamp: Like `init_stamp`, for requests that add partitions or end the transaction.
        offsets_stamp: Like `init_stamp`, for requests that add offsets.
        opened: The Raft index at which the open transaction began, or 0 if none is open.
        started_ms: When the open transaction began.
        partitions: The partitions of the open transaction.
        offsets: The pending offsets of the open transaction.
        unmarked: The decision for each partition whose leader has not yet reported its marker (T4).
        aborted_epoch: The last epoch of `producer_id` that stayed in use after an abort, or -1. This happens only in
            Kafka's original transaction protocol, because version 2 (KIP-890) raises the epoch.
    """

    transactional_id: bytes
    producer_id: int
    producer_epoch: int
    timeout_ms: int
    owner: bytes = b""
    index: int = 0
    updated_ms: int = 0
    ended: Ending | None = None
    init_stamp: int = 0
    control_stamp: int = 0
    offsets_stamp: int = 0
    opened: int = 0
    started_ms: int = 0
    partitions: frozenset[PartitionKey] = NO_PARTITIONS
    offsets: Mapping[GroupPartition, PendingOffset] = EMPTY
    unmarked: Mapping[PartitionKey, TransactionDecision] = EMPTY
    aborted_epoch: int = -1

    @property
    def is_active(self) -> bool:
        """Whether a transaction is open or lacks a marker. Otherwise the id is idle, and may be dropped."""
        return bool(self.opened or self.unmarked)

    @property
    def state(self) -> str:
        """`empty`, `open`, `committing`, `aborting`, `committed` or `aborted`."""
        if self.opened:
            return "open"
        if self.unmarked:
            return "committing" if max(self.unmarked.values(), key=lambda d: d.index).commit else "aborting"
        if self.ended is None or self.ended.cause in ("init", "bump"):
            return "empty"
        return "committed" if self.ended.cause == "commit" else "aborted"

    @property
    def groups(self) -> list[bytes]:
        """The groups that have pending offsets, sorted."""
        return sorted({group for group, _, _ in self.offsets})

    @property
    def producer_ids(self) -> set[int]:
        """The current producer id, the producer id in `ended`, and those of decisions that still await a marker."""
        ids = {self.producer_id} if self.ended is None else {self.producer_id, self.ended.producer_id}
        for decision in self.unmarked.values():
            ids.add(decision.producer_id)
        return ids

    @property
    def last_producer(self) -> LastProducer:
        """The producer ids and epochs with which a producer may continue (T2)."""
        if self.ended is None or self.ended.cause not in RESUMABLE:
            return LastProducer(self.producer_id, self.producer_epoch)
        return LastProducer(self.producer_id, self.producer_epoch, self.ended.producer_id, self.ended.producer_epoch)

    def commits_whole_epoch(self, partition: PartitionKey, producer_id: int, epoch: int) -> bool:
        """T11: whether the partition awaits a commit marker of this epoch, and the epoch has had no abort."""
        decision = self.unmarked.get(partition)
        return (
            decision is not None
            and decision.commit
            and decision.producer_id == producer_id == self.producer_id
            and decision.producer_epoch == epoch > self.aborted_epoch
        )

    def ending_of(self, producer_id: int, epoch: int) -> Cause | None:
        """Return the cause in `ended` if that field refers to this producer id and epoch, or else None."""
        ended = self.ended
        return ended.cause if ended and (ended.producer_id, ended.producer_epoch) == (producer_id, epoch) else None


def producer_error(state: TransactionState, producer_id: int, epoch: int) -> FlyqError | None:
    """T2: return the error for a producer that does not have the current id and epoch. It names the cause if known."""
    if producer_id == state.producer_id and epoch == state.producer_epoch <= LAST_EPOCH:
        return None
    if producer_id not in state.producer_ids:
        return UnknownTransactionalId(f"producer id {producer_id} does not belong to the transactional id")
    cause = state.ending_of(producer_id, epoch)
    reason = _FENCED_BECAUSE[cause] if cause else "another producer may be using the same transactional id"
    return FencedProducer(
        f"producer {producer_id} is fenced in epoch {epoch}: {reason}", {"cause": cause} if cause else {}
    )


def pending_cost(group: bytes, metadata: bytes) -> int:
    """Estimate the memory use of a pending offset in bytes."""
    return 400 + len(group) + len(metadata)


def transaction_cost(state: TransactionState | None) -> int:
    """Estimate the memory use of an id's open transaction and missing markers. A decision never increases it."""
    if state is None or not state.is_active:
        return 0
    cost = 1_000 + 250 * (len(state.partitions) + len(state.unmarked))
    for key, pending in state.offsets.items():
        cost += pending_cost(key[0], pending.metadata)
    return cost


def producer_number(producer_id: int) -> int:
    """Return the producer id without its high bits, which identify the principal that owns it."""
    return producer_id % (1 << PRODUCER_NUMBER_BITS)


class TransactionHistory(msgspec.Struct, frozen=True):
    """What the metadata remembers of finished transactions and dropped ids, from `TRANSACTION_HISTORY_LEVEL` on.

    Attributes:
        first_topic_id: Topics with a lower id may have had markers before that level.
    """

    markers: PersistentMap[PartitionKey, MarkerHistory] = msgspec.field(default_factory=PersistentMap)
    dropped: DroppedIds = msgspec.field(default_factory=DroppedIds)
    first_topic_id: int = 0

    def markers_in(self, partition: PartitionKey) -> MarkerHistory | None:
        """Return the partition's reported markers, or None if they are unknown."""
        return self.markers.get(partition, NO_MARKERS if partition[0] >= self.first_topic_id else None)


NO_HISTORY = TransactionHistory()


class TransactionsImage:
    """All transactional ids. Only `ids` and `history` are stored; everything else is derived from `ids`.

    Attributes:
        active: The ids that have an open transaction or lack a marker.
        size: The sum of `transaction_cost` over all ids.
        oldest: A cache for eviction: (index, id) of the oldest idle ids, newest first. An entry is stale if the id has
            changed since. The cache differs between brokers, but the id that is evicted does not.
    """

    __slots__ = ("_by_number", "_pending", "_unmarked", "active", "history", "ids", "oldest", "size")

    def __init__(self) -> None:
        self.ids: PersistentMap[bytes, TransactionState] = PersistentMap()
        self.active: PersistentMap[bytes, TransactionState] = PersistentMap()
        self.history = NO_HISTORY
        self.size = 0
        self.oldest: tuple[tuple[int, bytes], ...] = ()
        self._by_number: PersistentMap[int, bytes] = PersistentMap()
        self._unmarked: PersistentMap[PartitionKey, dict[bytes, TransactionDecision]] = PersistentMap()
        self._pending: PersistentMap[bytes, dict[PartitionKey, int]] = PersistentMap()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TransactionsImage):
            return NotImplemented
        return self.ids == other.ids and self.history == other.history

    __hash__ = None  # type: ignore[assignment]

    def get(self, transactional_id: bytes) -> TransactionState | None:
        """Return the state of a transactional id, if it exists."""
        return self.ids.get(transactional_id)

    def of_producer(self, producer_id: int) -> TransactionState | None:
        """Return the state whose `producer_ids` include `producer_id`, which need not be its current producer id."""
        name = self._by_number.get(producer_number(producer_id))
        if name is None:
            return None
        state = self.ids[name]
        return state if state.producer_id == producer_id or producer_id in state.producer_ids else None

    def uses_number(self, producer_id: int) -> bool:
        """Whether any transactional id has a producer id with the same `producer_number`, whatever its owner."""
        return producer_number(producer_id) in self._by_number

    def admits(self, partition: PartitionKey, producer_id: int, epoch: int) -> bool:
        """T3, T5: whether the producer's open transaction includes the partition, and no earlier marker is missing."""
        state = self.of_producer(producer_id)
        return (
            state is not None
            and state.producer_id == producer_id
            and state.producer_epoch == epoch
            and partition in state.partitions
            and partition not in state.unmarked
        )

    def unmarked_in(self, partition: PartitionKey) -> Mapping[bytes, TransactionDecision]:
        """T4: return the decisions that await a marker in the partition, by transactional id.

        Successive images return the same object until those decisions change.
        """
        return self._unmarked.get(partition, EMPTY)

    def open_transactions(self) -> Iterator[TransactionState]:
        """Iterate over the ids that have an open transaction, in undefined order."""
        return (state for state in self.active.values() if state.opened)

    def pending_partitions(self, group: bytes) -> Mapping[PartitionKey, int]:
        """T6: return, for each partition, how many open transactions have a pending offset of the group in it."""
        return self._pending.get(group, EMPTY)

    def expired(self, before_ms: int) -> list[bytes]:
        """Return the idle ids that were last used before `before_ms`, sorted. This scans all ids."""
        return sorted(name for name, state in self.ids.items() if state.updated_ms < before_ms and not state.is_active)

    def changed_ids(self, other: TransactionsImage) -> set[bytes]:
        """Return the ids that were added, changed or removed between the two images."""
        return set() if self is other else self.ids.changed_keys(other.ids)

    def affected_partitions(self, other: TransactionsImage) -> set[PartitionKey]:
        """Return the partitions for which `admits` or `unmarked_in` may differ between the two images."""
        partitions: set[PartitionKey] = set()
        for name in self.active.changed_keys(other.active) if self is not other else ():
            for state in (self.active.get(name), other.active.get(name)):
                if state is not None:
                    partitions.update(state.partitions, state.unmarked)
        return partitions

    def changed(
        self,
        changes: Mapping[bytes, TransactionState | None],
        oldest: tuple[tuple[int, bytes], ...] = (),
        history: TransactionHistory | None = None,
    ) -> TransactionsImage:
        """Return a copy with `changes` applied; None removes an id. The work depends only on the changed ids."""
        pairs = [(name, self.ids.get(name) or _ABSENT, state or _ABSENT) for name, state in changes.items()]
        after = TransactionsImage.__new__(TransactionsImage)
        after.ids, after.oldest, after.history = self.ids.changed(changes), oldest, history or self.history
        after.active = self.active.changed(
            {name: new if new.is_active else None for name, old, new in pairs if old.is_active or new.is_active}
        )
        after.size = self.size + sum(transaction_cost(new) - transaction_cost(old) for _, old, new in pairs)
        after._by_number = self._by_number.changed(_number_changes(pairs))
        after._unmarked = self._unmarked.changed(self._unmarked_changes(pairs))
        after._pending = self._pending.changed(self._pending_changes(pairs))
        return after

    def _unmarked_changes(self, pairs: _Pairs) -> dict[PartitionKey, dict[bytes, TransactionDecision] | None]:
        changes: dict[PartitionKey, dict[bytes, TransactionDecision]] = {}
        for name, old, new in pairs:
            for key in old.unmarked.keys() | new.unmarked.keys() if old.unmarked is not new.unmarked else ():
                decision = new.unmarked.get(key)
                if decision is old.unmarked.get(key):
                    continue
                if key not in changes:
                    changes[key] = dict(self.unmarked_in(key))
                if decision is None:
                    del changes[key][name]
                else:
                    changes[key][name] = decision
        return {key: decisions or None for key, decisions in changes.items()}

    def _pending_changes(self, pairs: _Pairs) -> dict[bytes, dict[PartitionKey, int] | None]:
        changes: dict[bytes, dict[PartitionKey, int]] = {}
        for _, old, new in pairs:
            for key in old.offsets.keys() ^ new.offsets.keys() if old.offsets is not new.offsets else ():
                group, partition = key[0], key[1:]
                if group not in changes:
                    changes[group] = dict(self.pending_partitions(group))
                if count := changes[group].pop(partition, 0) + (1 if key in new.offsets else -1):
                    changes[group][partition] = count
        return {group: counts or None for group, counts in changes.items()}


_Pairs: TypeAlias = list[tuple[bytes, TransactionState, TransactionState]]
"""(id, old state, new state), with `_ABSENT` for a state that does not exist."""
_ABSENT = TransactionState(b"", -1, -1, 0)


def _number_changes(pairs: _Pairs) -> dict[int, bytes | None]:
    changes: dict[int, bytes | None] = {}
    for name, old, new in pairs:
        before, after = old.producer_ids, new.producer_ids
        if before != after:
            for producer_id in before - after - {-1}:
                changes.setdefault(producer_number(producer_id), None)
            changes.update((producer_number(producer_id), name) for producer_id in after - before - {-1})
    return changes


NO_TRANSACTIONS = TransactionsImage()
