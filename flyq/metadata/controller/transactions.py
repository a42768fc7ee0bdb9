"""The handler for the operations on transactional ids (T1, T2, T4, T5).

A *stamp* is the Raft index of an id's last operation of one kind. An operation's `seen` is the Raft index at which its
connection was accepted or last got a transaction response. If the stamp is higher, the request may be a delayed
duplicate, and is refused (T1). `version_2` selects Kafka's transaction protocol of KIP-890 over the original protocol.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from msgspec.structs import astuple, replace

from flyq.metadata.commands.reply import Reply
from flyq.metadata.commands.transaction_commands import (
    AbortAfterOffsets,
    AbortTransaction,
    AddOffsets,
    AddToTransaction,
    ChangeTransactions,
    EndTransaction,
    ExpireTransactionalId,
    InitProducer,
    OperationResult,
    ReportMarker,
    ReportMarkerAt,
    TimeOutTransaction,
)
from flyq.metadata.controller import transaction_offsets
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.group_offsets import check_partition_exists
from flyq.metadata.controller.transaction_draft import TransactionsDraft
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.marker_history import NO_POSITION
from flyq.metadata.image.transaction_image import EMPTY, LAST_EPOCH, RESUMABLE, Ending, TransactionState, producer_error
from flyq.model.errors import (
    OK_CODE,
    FencedProducer,
    FlyqError,
    InternalTopic,
    InvalidRequest,
    InvalidTransactionState,
    InvalidTransactionTimeout,
    TransactionLimitReached,
    TransactionNotReady,
    UnknownTransactionalId,
    error_from_code,
)
from flyq.model.feature_levels import TRANSACTIONS_LEVEL
from flyq.model.limits import MAX_PARTITIONS_PER_TRANSACTION


def change_transactions(image: MetadataImage, index: int, command: ChangeTransactions) -> Decision:
    """Apply the operations in order. One that fails changes nothing, and does not affect the others."""
    if image.feature_level < TRANSACTIONS_LEVEL:
        raise InvalidRequest(f"transactions need feature level {TRANSACTIONS_LEVEL}; upgrade all brokers first")
    draft = TransactionsDraft(image, index, command.time_ms)
    results = []
    for operation in command.operations:
        try:
            result = _OPERATIONS[type(operation)](draft, operation)
        except FlyqError as error:
            result = OperationResult(index, error.code, error.message, error.details)
        results.append(astuple(result))
    return draft.records(), Reply({"results": results})


def _result(
    draft: TransactionsDraft, state: TransactionState, changed: bool = True, codes: tuple[int, ...] = ()
) -> OperationResult:
    return OperationResult(draft.index, OK_CODE, "", {}, state.producer_id, state.producer_epoch, codes, changed)


def _check_seen(stamp: int, seen: int | None) -> None:
    if seen is not None and stamp > seen:
        raise TransactionNotReady("the transactional id has changed since this connection last used it; retry")


def _stamp(draft: TransactionsDraft, stamp: int, seen: int | None) -> int:
    return stamp if seen is None else draft.index


def _existing(draft: TransactionsDraft, name: bytes) -> TransactionState:
    state = draft.get(name)
    if state is None:
        raise UnknownTransactionalId("the transactional id does not exist or has expired")
    return state


def _check_producer(state: TransactionState, producer_id: int, epoch: int) -> None:
    if (error := producer_error(state, producer_id, epoch)) is not None:
        raise error


def _in_epoch(
    draft: TransactionsDraft, state: TransactionState, epoch: int, operation: InitProducer | EndTransaction
) -> dict[str, Any]:
    """Return the state fields for `epoch`, with a new producer id if the epoch overflows or the owner changes (T2)."""
    if epoch <= LAST_EPOCH and (isinstance(operation, EndTransaction) or operation.owner == state.owner):
        return {"producer_epoch": epoch}
    producer_id = draft.check_new_producer_id(operation.new_producer_id)
    return {"producer_id": producer_id, "producer_epoch": 0, "owner": operation.owner, "aborted_epoch": -1}


def _init(draft: TransactionsDraft, operation: InitProducer) -> OperationResult:
    if operation.timeout_ms <= 0:
        raise InvalidTransactionTimeout(f"the transaction timeout must be positive, not {operation.timeout_ms} ms")
    state = draft.get(operation.transactional_id)
    if state is None:
        return _create(draft, operation)
    _check_seen(state.init_stamp, operation.seen)
    is_new = operation.producer_id < 0
    cause = state.ending_of(operation.producer_id, operation.producer_epoch)
    if not is_new and (error := producer_error(state, operation.producer_id, operation.producer_epoch)) is not None:
        if cause not in RESUMABLE:
            raise error if isinstance(error, FencedProducer) else FencedProducer(error.message)
        if operation.owner == state.owner:  # The epoch has already been raised for this producer.
            state = replace(state, **_in_epoch(draft, state, state.producer_epoch, operation))
            state = replace(state, timeout_ms=operation.timeout_ms, init_stamp=draft.index)
            return _result(draft, draft.put(state), changed=False)
    fields = _in_epoch(draft, state, state.producer_epoch + 1, operation)
    state = draft.decide(state, "init" if is_new else "bump")
    return _result(draft, draft.put(replace(state, **fields, timeout_ms=operation.timeout_ms, init_stamp=draft.index)))


def _create(draft: TransactionsDraft, operation: InitProducer) -> OperationResult:
    name, previous = operation.transactional_id, (operation.producer_id, operation.producer_epoch)
    resumes = draft.keeps_history and operation.producer_id >= 0
    if resumes and not draft.may_resume(name, *previous):
        raise FencedProducer(
            f"producer {operation.producer_id} is fenced in epoch {operation.producer_epoch}: its transactional id "
            "expired or was evicted, and it is not known to be the id's last producer"
        )
    producer_id = draft.check_new_producer_id(operation.new_producer_id)
    draft.make_room_for_id()
    state = TransactionState(name, producer_id, 0, operation.timeout_ms, operation.owner, init_stamp=draft.index)
    # With `ended`, a repeated request returns the new producer id, instead of being fenced by it.
    if resumes and draft.claim_producer_id(operation.producer_id):
        state = replace(state, ended=Ending("bump", *previous))
    return _result(draft, draft.put(state))


def _opened(draft: TransactionsDraft, state: TransactionState) -> TransactionState:
    return state if state.opened else replace(state, opened=draft.index, started_ms=draft.time_ms)


def _add(draft: TransactionsDraft, operation: AddToTransaction) -> OperationResult:
    before = _existing(draft, operation.transactional_id)
    _check_producer(before, operation.producer_id, operation.producer_epoch)
    _check_seen(before.control_stamp, operation.seen)
    groups = draft.image.groups
    for key in operation.partitions:
        if groups is not None and key[0] == groups.topic_id:
            raise InternalTopic(f"topic {OFFSETS_TOPIC!r} is internal and cannot be written to")
        if code := check_partition_exists(draft.image, key):
            details = {"topic_id": key[0], "partition": key[1]}
            raise error_from_code(code, f"partition {key[0]}/{key[1]} does not exist", details)
    partitions = before.partitions.union(operation.partitions)
    if len(partitions) > MAX_PARTITIONS_PER_TRANSACTION:
        raise TransactionLimitReached(f"a transaction can write to at most {MAX_PARTITIONS_PER_TRANSACTION} partitions")
    stamp = _stamp(draft, before.control_stamp, operation.seen)
    state = replace(_opened(draft, before), partitions=partitions, control_stamp=stamp)
    draft.check_capacity(state)
    changed = not before.opened or len(partitions) > len(before.partitions)
    return _result(draft, draft.put(state), changed)


def _offsets(draft: TransactionsDraft, operation: AddOffsets) -> OperationResult:
    state = _existing(draft, operation.transactional_id)
    _check_producer(state, operation.producer_id, operation.producer_epoch)
    _check_seen(state.offsets_stamp, operation.seen)
    if not state.opened and not operation.version_2:
        raise InvalidTransactionState("no transaction is open; add the group to the transaction first")
    state, codes = transaction_offsets.add_offsets(draft, _opened(draft, state), operation)
    state = replace(state, offsets_stamp=_stamp(draft, state.offsets_stamp, operation.seen))
    return _result(draft, draft.put(state), codes=codes)


def _end(draft: TransactionsDraft, operation: EndTransaction) -> OperationResult:
    state = _existing(draft, operation.transactional_id)
    is_repeated = _is_repeated(state, operation)
    if not is_repeated:
        _check_producer(state, operation.producer_id, operation.producer_epoch)
    _check_seen(state.control_stamp, operation.seen)
    stamp = _stamp(draft, state.control_stamp, operation.seen)
    if is_repeated:
        fields = _in_epoch(draft, state, state.producer_epoch, operation)
        return _result(draft, draft.put(replace(state, **fields, control_stamp=stamp)), changed=False)
    if not state.opened and (not operation.version_2 or (operation.commit and not operation.offsets)):
        raise InvalidTransactionState(f"there is no open transaction to {'commit' if operation.commit else 'abort'}")
    fields = _in_epoch(draft, state, state.producer_epoch + operation.version_2, operation)
    if operation.commit and (state.offsets or operation.offsets):
        transaction_offsets.commit_offsets(draft, state, operation.offsets)
    if not operation.commit and not operation.version_2:
        state = replace(state, aborted_epoch=state.producer_epoch)
    if isinstance(operation, AbortAfterOffsets) and state.offsets_stamp >= operation.announced:
        fields["offsets_stamp"] = state.offsets_stamp
    state = draft.decide(state, "commit" if operation.commit else "abort")
    return _result(draft, draft.put(replace(state, **fields, control_stamp=stamp)))


def _is_repeated(state: TransactionState, operation: EndTransaction) -> bool:
    """T1: whether the transaction has already ended as requested.

    Raises `InvalidTransactionState` if it has ended with the opposite outcome.
    """
    cause = state.ending_of(operation.producer_id, operation.producer_epoch)
    is_current = (operation.producer_id, operation.producer_epoch) == (state.producer_id, state.producer_epoch)
    if is_current and (state.opened or operation.version_2):
        # The request is for a transaction that has not ended. If `cause` is set, it describes an earlier transaction
        # in the same epoch, which the original protocol allows.
        return False
    if cause in ("timeout", "recovery"):
        # The broker has aborted the transaction and raised the epoch. An abort request may succeed only in version 2,
        # whose response gives the producer the new epoch that it needs to continue.
        return operation.version_2 and not operation.commit
    if cause not in ("commit", "abort"):
        return False
    if operation.commit != (cause == "commit"):
        outcome = "committed" if cause == "commit" else "aborted"
        raise InvalidTransactionState(f"the transaction has already been {outcome}", {"cause": cause})
    return True


def _time_out(draft: TransactionsDraft, operation: TimeOutTransaction) -> OperationResult:
    state = draft.get(operation.transactional_id)
    if state is None or not state.opened or state.opened != operation.opened:
        return OperationResult(draft.index)
    return _result(draft, draft.fence(state, "timeout"))


def _abort(draft: TransactionsDraft, operation: AbortTransaction) -> OperationResult:
    state = _existing(draft, operation.transactional_id)
    if not state.opened:
        raise InvalidTransactionState("the transactional id has no open transaction")
    _check_producer(
        state,
        state.producer_id if operation.producer_id < 0 else operation.producer_id,
        state.producer_epoch if operation.producer_epoch < 0 else operation.producer_epoch,
    )
    return _result(draft, draft.fence(state, "operator"))


def _report(draft: TransactionsDraft, operation: ReportMarker) -> OperationResult:
    state, key = draft.get(operation.transactional_id), (operation.topic_id, operation.partition)
    if state is None or (decision := state.unmarked.get(key)) is None or decision.index != operation.index:
        return OperationResult(draft.index)
    if draft.keeps_history:
        if not isinstance(operation, ReportMarkerAt):
            return OperationResult(draft.index)  # the leader repeats the report once it knows of the feature level
        if operation.end != NO_POSITION:
            draft.record_marker(key, decision, operation.end)
    unmarked = dict(state.unmarked)
    del unmarked[key]
    return _result(draft, draft.put(replace(state, unmarked=unmarked or EMPTY)))


def _expire(draft: TransactionsDraft, operation: ExpireTransactionalId) -> OperationResult:
    state = draft.get(operation.transactional_id)
    if state is None or state.is_active or state.updated_ms >= operation.before_ms:
        return OperationResult(draft.index)
    draft.remove(state)
    return OperationResult(draft.index, changed=True)


_OPERATIONS: Mapping[type, Callable[[TransactionsDraft, Any], OperationResult]] = MappingProxyType(
    {
        InitProducer: _init,
        AddToTransaction: _add,
        AddOffsets: _offsets,
        EndTransaction: _end,
        AbortAfterOffsets: _end,
        TimeOutTransaction: _time_out,
        AbortTransaction: _abort,
        ReportMarker: _report,
        ReportMarkerAt: _report,
        ExpireTransactionalId: _expire,
    }
)
