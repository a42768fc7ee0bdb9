"""Validate and commit the offsets of transactions (T6).

A Kafka client adds offsets to its open transaction, where they are *pending* until it commits. A native client sends
its offsets with the request that commits the transaction. A *plain* commit is an offset commit outside a transaction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from flyq.metadata.commands.group_commands import Commit, KafkaOffset
from flyq.metadata.commands.transaction_commands import AddOffsets
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.controller.group_offsets import check_commit, check_partition_exists
from flyq.metadata.controller.kafka_groups import (
    check_transaction_after_reset,
    check_transaction_member,
    store_kafka_offset,
)
from flyq.metadata.controller.transaction_draft import TransactionsDraft
from flyq.metadata.image.group_image import OffsetEntry, PartitionKey, entry_cost, offset_cost
from flyq.metadata.image.transaction_image import GroupPartition, PendingOffset, TransactionState, pending_cost
from flyq.model.errors import OK_CODE, GroupFull, TransactionLimitReached, TransactionNotReady, error_from_code
from flyq.model.ids import KAFKA_MEMBERS, START_MEMBER
from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_GROUPS_PER_TRANSACTION, MAX_TRANSACTION_OFFSET_BYTES
from flyq.model.names import group_text

_NEW_GROUP_COST = 1_000


def add_offsets(
    draft: TransactionsDraft, state: TransactionState, operation: AddOffsets
) -> tuple[TransactionState, tuple[int, ...]]:
    """Reserve memory for the valid offsets. Return `state` with them added, and an error code for each offset."""
    partition = draft.offsets_partition(operation.group)
    group, stored = partition.group(operation.group), partition.stored(operation.group)
    offsets, codes, reserved = dict(state.offsets), [], 0
    for requested in operation.offsets:
        key = (requested.topic_id, requested.partition)
        code = check_partition_exists(draft.image, key) or check_transaction_member(stored, operation, key)
        code = code or check_transaction_after_reset(draft.image, stored, operation.member, key)
        if code == OK_CODE:
            needed = _extra_bytes(group, key, requested.metadata)
            earlier = offsets.get((operation.group, *key))
            extra_bytes = needed - (earlier.reserved if earlier else 0)
            if extra_bytes > 0 and not partition.has_capacity(reserved + extra_bytes + _group_bytes(group)):
                code = GroupFull.code
            else:
                reserved += extra_bytes
                offsets[operation.group, *key] = PendingOffset(
                    requested.offset, requested.leader_epoch, requested.metadata, draft.index, needed
                )
        codes.append(code)
    _check_limits(len({key[0] for key in offsets}), len(offsets), _pending_bytes(offsets))
    state = replace(state, offsets=offsets)
    draft.check_capacity(state)
    partition.reserved += reserved
    return state, tuple(codes)


def commit_offsets(draft: TransactionsDraft, state: TransactionState, commits: Sequence[Commit]) -> None:
    """Commit the pending offsets and a native client's `commits`: all of them, or none if this raises."""
    size = _pending_bytes(state.offsets)
    size += sum(pending_cost(commit.group, offset.metadata) for commit in commits for offset in commit.offsets)
    _check_limits(len(commits), sum(len(commit.offsets) for commit in commits), size)
    _check_commits(draft, commits)
    if draft.committed_bytes + size > MAX_TRANSACTION_OFFSET_BYTES:
        # The offsets of one command become one batch in each partition of __consumer_offsets.
        raise TransactionNotReady("too many offsets are being committed at once; retry")
    draft.committed_bytes += size
    for key, pending in sorted(state.offsets.items()):
        _commit_pending(draft, key, pending)
    for commit in commits:
        _commit_native(draft, commit)


def _pending_bytes(offsets: Mapping[GroupPartition, PendingOffset]) -> int:
    return sum(pending_cost(key[0], pending.metadata) for key, pending in offsets.items())


def _check_limits(groups: int, offsets: int, size: int) -> None:
    if groups > MAX_GROUPS_PER_TRANSACTION or offsets > MAX_COMMIT_ENTRIES or size > MAX_TRANSACTION_OFFSET_BYTES:
        raise TransactionLimitReached(
            f"a transaction can commit at most {MAX_COMMIT_ENTRIES} offsets of {MAX_GROUPS_PER_TRANSACTION} groups, in "
            f"{MAX_TRANSACTION_OFFSET_BYTES} bytes; this one has {offsets} offsets of {groups} groups, in {size} bytes"
        )


def _extra_bytes(group: GroupDraft, key: PartitionKey, metadata: bytes) -> int:
    """Return by how much an offset would grow the group's state."""
    current = group.entry(key)
    return max(0, offset_cost(metadata) - (entry_cost(current) if current else 0))


def _group_bytes(group: GroupDraft) -> int:
    return 0 if group.before else _NEW_GROUP_COST


def _check_commits(draft: TransactionsDraft, commits: Sequence[Commit]) -> None:
    """Raise the error of the first offset that fails the checks of a plain commit (O1) or does not fit in memory.

    Unlike in a plain commit, the checks are not skipped for a retry of a commit that was already applied. The member
    may have lost the partition since then, and the transaction's records would then be duplicates.
    """
    needed: Counter[PartitionDraft] = Counter()
    for commit in commits:
        partition = draft.offsets_partition(commit.group)
        group = partition.group(commit.group)
        needed[partition] += _group_bytes(group)
        for requested in commit.offsets:
            key = (requested.topic_id, requested.partition)
            needed[partition] += _extra_bytes(group, key, requested.metadata)
            code = check_commit(draft.image, partition, partition.stored(commit.group), commit, requested)
            if code != OK_CODE or not partition.has_capacity(needed[partition]):
                topic = draft.image.topic_by_id(key[0])
                reason = type(error_from_code(code or GroupFull.code, "", {})).__name__
                raise error_from_code(
                    code or GroupFull.code,
                    f"the transaction was not committed, because group {group_text(commit.group):.300} refused its "
                    f"offset in {topic.name if topic else key[0]}-{key[1]} ({reason}); abort the transaction",
                    {"group": group_text(commit.group), "topic_id": key[0], "partition": key[1]},
                )


def _commit_pending(draft: TransactionsDraft, key: GroupPartition, pending: PendingOffset) -> None:
    """Store a pending offset, unless the group committed another offset for the partition after it was added."""
    partition = draft.offsets_partition(key[0])
    group = partition.group(key[0])
    current = group.entry(key[1:])
    if current is not None and current.index > pending.index and current.member != START_MEMBER:
        return
    # The stored entry gets the Raft index at which the offset was added, which orders it against other transactions'
    # pending offsets. It keeps the current sequence number, so that a delayed plain commit cannot overwrite it (O9).
    seq = current.seq if current is not None and current.member in KAFKA_MEMBERS else 0
    offset = KafkaOffset(key[1], key[2], pending.offset, pending.leader_epoch, pending.metadata)
    store_kafka_offset(partition, key[0], current, offset, draft.time_ms, seq, pending.index, checked=True)


def _commit_native(draft: TransactionsDraft, commit: Commit) -> None:
    partition = draft.offsets_partition(commit.group)
    group = partition.group(commit.group)
    for offset in commit.offsets:
        key = (offset.topic_id, offset.partition)
        current = group.entry(key)
        # The sequence number never decreases, so that a delayed plain commit cannot overwrite this offset (O1).
        seq = max(commit.seq, current.seq) if current is not None and current.member == commit.member else commit.seq
        fields = (offset.offset, offset.leader_epoch, offset.metadata, commit.time_ms, commit.member, seq)
        group.write(key, OffsetEntry(*fields, draft.index, partition.next_offset), checked=True)
