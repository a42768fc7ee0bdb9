"""A group consumer's side of transactions: the offsets that a commit carries (T6), and rewinding after an abort."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial

from flyq.client.arguments import is_partition, wrong_type
from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.offsets import (
    as_commit_partition,
    check_not_past_end,
    checked_offset,
    fetch_committed,
    offsets_to_verify,
    raise_if_lost,
)
from flyq.client.group.membership.returned import Returned
from flyq.client.group.membership.session import GroupSession
from flyq.client.producer.failures.misuse import misuse
from flyq.client.producer.transactions.transaction import (
    ChosenOffsets,
    Transaction,
    TransactionOwner,
    enclosing_sync_block,
    enclosing_transactions,
)
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import FlyqError, OutcomeUnknown, TransactionLimitReached, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages.offset import OffsetCommitRequest

Offsets = dict[AssignedPartition, OffsetAndMetadata]
EndOffsets = Callable[[Iterable[TopicPartition]], Awaitable[dict[TopicPartition, int]]]

_PLAIN_COMMIT = (
    "commit() inside a transaction stores the offsets even if the transaction aborts; remove it and use "
    "transaction.add_offsets(consumer), or call it after the block"
)
_WHOLE_POLL = (
    "add_offsets(consumer) commits every record that the consumer has returned. Handle them all in one transaction, or "
    "pass the offsets of each: add_offsets(consumer, {partition: record.offset + 1})"
)


class OffsetCommit:
    """The offsets of one consumer in one transaction. Raises `CommitFailed` if a `required` partition was lost.

    The member ID and epoch are read once, so the brokers refuse the commit if a partition is reassigned later (O1).
    `on_commit` is called once the offsets are committed, before they are marked so.
    """

    def __init__(
        self,
        cluster: Cluster,
        session: GroupSession,
        offsets: Offsets,
        required: Collection[AssignedPartition],
        *,
        on_commit: Callable[[], None] | None = None,
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._on_commit = on_commit
        self._identity = session.committer.identity({*offsets, *required})
        lost = {o for o in (*offsets, *required) if o.is_removed or o.key not in self._identity.still_owned}
        raise_if_lost([owned.tp for owned in required if owned in lost and owned.tp is not None])
        self._offsets = {owned: offset for owned, offset in offsets.items() if owned not in lost}
        if len(self._offsets) > MAX_COMMIT_ENTRIES:
            raise TransactionLimitReached(
                f"a transaction can commit at most {MAX_COMMIT_ENTRIES} offsets, not {len(self._offsets)}; read fewer "
                "records at a time, or use run(exactly_once=...)"
            )

    def request(self) -> OffsetCommitRequest | None:
        return self._session.committer.request(self._identity, self._offsets) if self._offsets else None

    async def resolve_conflict(self) -> bool:
        """Refresh the Raft indexes that this consumer's own earlier commits changed. Return whether any were stale.

        With manual assignment, a commit is a compare-and-set on the stored offset's Raft index (O1). The consumer can
        have a stale index, because the response to a retried `EndTransactionRequest` does not include the new one.
        """
        if self._session.membership is not None:
            return False
        stored = await fetch_committed(self._cluster, self._session.group_id, [o.key for o in self._offsets])
        own = [
            owned
            for owned in self._offsets
            if owned.index != stored[owned.key].index
            and (stored[owned.key].initial or stored[owned.key].offset == getattr(owned.committed, "offset", None))
        ]
        for owned in own:
            owned.index = stored[owned.key].index
        return bool(own)

    def committed(self, index: int) -> None:
        if self._on_commit is not None:
            self._on_commit()
        for owned, offset in self._offsets.items():
            owned.mark_committed(offset, index)
            if owned.tp is not None:
                self._session.assignments.removed_uncommitted.discard(owned.tp)


class TransactionOffsets:
    """Implements `OffsetSource` for one consumer. `seek` moves the position of a partition that is being fetched."""

    def __init__(
        self,
        cluster: Cluster,
        session: GroupSession,
        seek: Callable[[AssignedPartition, int], None],
        end_offsets: EndOffsets,
    ) -> None:
        self.started_at = asyncio.get_running_loop().time()
        self.in_run = False
        """Whether `consumer.run` is active. It commits the offsets itself, so `add_offsets` is refused."""
        self.rewound = False
        """Set when an abort rewinds the consumer, and cleared by the next poll."""
        self.rewinds = 0
        self.returned: Returned | None = None
        self._producers: weakref.WeakSet[TransactionOwner] = weakref.WeakSet()
        self._cluster = cluster
        self._session = session
        self._seek = seek
        self._end_offsets = end_offsets

    def check(self, offsets: ChosenOffsets | None) -> None:
        if self.in_run:
            raise misuse("add_offsets() cannot be used while run() is active; pass exactly_once=producer to run()")
        if self._session.auto_commits:
            raise UsageError(
                "the consumer commits automatically, outside the transaction; create it with enable_auto_commit=False"
            )
        if offsets is not None and not (isinstance(offsets, Mapping) and all(map(is_partition, offsets))):
            raise wrong_type("offsets", "Mapping[TopicPartition, int | OffsetAndMetadata] | None", offsets)
        for offset in (offsets or {}).values():
            as_commit_partition((0, 0), checked_offset(offset), None)

    def join(self, transaction: Transaction, timeout: float) -> None:
        if self in transaction._plainly_committed:
            raise misuse(_PLAIN_COMMIT)
        for other in self._open_transactions():
            both = other is not transaction and self in other._sources
            if both and None in (other._sources[self], transaction._sources[self]):
                raise misuse(
                    "the consumer is in another open transaction; one of the two could commit its records and the "
                    "other abort their output"
                )
        self._producers.add(transaction._owner)
        self._session.share_connections(timeout)

    def _open_transactions(self) -> list[Transaction]:
        """Return the open transactions of the producers that have had this consumer in a transaction."""
        return [
            found for owner in self._producers if (found := owner.latest_transaction) is not None and found._is_open
        ]

    def check_plain_commit(self, offsets: ChosenOffsets | None) -> None:
        """Raise `UsageError` if a commit would survive the abort of a transaction that may have its records' output."""
        transactions = self._open_transactions()
        blocks = [t for t in (*enclosing_transactions.get(), enclosing_sync_block.get()) if t and t._is_open]
        if not transactions and not blocks:
            return
        advanced = self._advanced_by(offsets)
        if advanced and any(self in transaction._sources for transaction in transactions):
            raise misuse(_PLAIN_COMMIT)
        if not any(owned.has_uncommitted for owned in advanced):
            return
        # A transaction that has added other consumers is taken to be unrelated, until `join` shows otherwise. In the
        # block of a producer that has had this consumer, `add_offsets` probably follows.
        for transaction in (*transactions, *blocks):
            if not transaction._sources or (transaction in transactions and transaction in blocks):
                raise misuse(_PLAIN_COMMIT)
        for transaction in (*transactions, *blocks):
            transaction._plainly_committed.add(self)

    def _advanced_by(self, offsets: ChosenOffsets | None) -> list[AssignedPartition]:
        """Return the partitions in which a plain commit would pass records that an abort reads again."""
        assignments = self._session.assignments
        if offsets is None:
            return [owned for owned in assignments.by_key.values() if owned.has_uncommitted]
        named = ((assignments.by_tp.get(TopicPartition(*tp)), offset) for tp, offset in offsets.items())
        return [owned for owned, offset in named if owned and checked_offset(offset).offset > owned.rewind_offset]

    def is_split(self) -> bool:
        returned = self.returned
        if returned is None or returned.committed_sends is None:
            return False
        return returned.committed_sends < returned.count

    async def undo_split(self) -> UsageError:
        assert self.returned is not None
        returned, self.returned = self.returned, None
        starts = {owned: OffsetAndMetadata(offset) for owned, offset in returned.starts.items()}
        outcome = await self._session.committer.commit(starts)
        self.rewind()
        result = "could not be moved back; reset them" if any(outcome.values()) else "were moved back"
        listing = ", ".join(f"{owned.tp} offset {start.offset}" for owned, start in starts.items())
        return misuse(
            f"{_WHOLE_POLL}. The previous transaction committed all {returned.count} records, so the group's offsets "
            f"{result} to {listing}. Reading from there repeats that transaction's output"
        )

    async def prepare(self, offsets: ChosenOffsets | None, *, sends: int) -> OffsetCommit:
        session, assignments = self._session, self._session.assignments
        session.gate.note_reader_continues()
        if (error := await session.gate.check()) is not None:
            session.gate.raise_if_refused()
            raise error
        if session.undecided is not None:
            raise UsageError("another transaction is committing this consumer's offsets, or its outcome is unknown")
        if self._is_unread_since_rewind() and (sends or self._skips_records(offsets or {})):
            raise UsageError(
                "an aborted transaction has rewound the consumer, which will return the same records again; read them "
                "from the consumer instead of repeating the transaction"
            )
        if offsets is None:
            if self.returned is not None and self.returned.has_unfinished_loop:
                raise misuse(f"a loop over the consumer's records has not reached them all, but {_WHOLE_POLL}")
            raise_if_lost(sorted(assignments.removed_uncommitted))
            # The records are not marked as processed yet, so that a revocation waits for the commit.
            chosen = assignments.offsets_after_delivered()
            required = [owned for owned in chosen if owned.has_uncommitted]
        else:
            chosen = await self._verified(offsets)
            required = list(chosen)
        returned = self.returned if required else None
        on_commit = partial(self._all_committed, returned, sends) if offsets is None else None
        commit = OffsetCommit(self._cluster, session, chosen, required, on_commit=on_commit)
        self.suspend()
        return commit

    def _all_committed(self, returned: Returned | None, sends: int) -> None:
        self._session.finish()
        if returned is not None:
            returned.committed_sends = sends

    def _is_unread_since_rewind(self) -> bool:
        return self.rewound and not any(owned.has_uncommitted for owned in self._session.assignments.by_key.values())

    def _skips_records(self, offsets: ChosenOffsets) -> bool:
        """Whether one of the offsets is past the records that have been processed."""
        for tp, offset in offsets.items():
            owned = self._session.assignments.by_tp.get(TopicPartition(*tp))
            if owned is not None and owned.done is not None and checked_offset(offset).offset > owned.done.offset:
                return True
        return False

    async def _verified(self, offsets: ChosenOffsets) -> Offsets:
        assignments = self._session.assignments
        named = {TopicPartition(*tp): checked_offset(offset) for tp, offset in offsets.items()}
        raise_if_lost([tp for tp in named if tp not in assignments.by_tp or tp in assignments.removed_uncommitted])
        chosen = {assignments.by_tp[tp]: offset for tp, offset in named.items()}
        if unverified := offsets_to_verify(chosen):
            check_not_past_end(unverified, await self._end_offsets(unverified))
        return chosen

    def suspend(self) -> None:
        """Deliver no records and accept no commits until it is known whether a commit was applied."""
        self._session.set_undecided(OutcomeUnknown("a transaction that commits these offsets is still undecided"))

    def resume(self) -> None:
        self._session.set_undecided(None)

    def give_up(self, error: FlyqError) -> None:
        self._session.set_undecided(error, for_good=True)

    def rewind(self) -> bool:
        if self.in_run or self._session.undecided is not None:
            return False
        rewound = self.rewind_partitions()
        if rewound:
            self.rewound, self.rewinds, self.returned = True, self.rewinds + 1, None
        return rewound

    def rewind_partitions(self) -> bool:
        """Move each partition back to its first uncommitted record. Return whether any record was uncommitted."""
        assignments = self._session.assignments
        rewound = bool(assignments.removed_uncommitted)
        for owned in assignments.by_key.values():
            if (offset := owned.rewind()) is not None:
                self._seek(owned, offset)
                rewound = True
        assignments.processing.clear()
        assignments.removed_uncommitted.clear()
        if self._session.rebalance is not None:
            self._session.rebalance.notify_changed()
        return rewound
