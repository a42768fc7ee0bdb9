"""The commands of tiered storage. They need feature level 13."""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flyq.metadata.commands.field_types import MAX_ID, Epoch, PartitionNumber, TimeMs, TopicId

Offset: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ID)]
RandomId: TypeAlias = Annotated[str, Meta(pattern=r"^[0-9a-f]{16,32}\Z")]
Prefix: TypeAlias = Annotated[str, Meta(max_length=200)]
_Size: TypeAlias = Annotated[int, Meta(ge=0, lt=2**32)]
_Timestamp: TypeAlias = Annotated[int, Meta(ge=-1, le=2**63 - 1)]
_Token: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Epochs: TypeAlias = tuple[tuple[Epoch, Offset], ...]
_LastEpoch: TypeAlias = Annotated[_Epochs, Meta(max_length=1)]
"""The leader epoch of the offset before `start`, with its first offset. Empty if it is unknown."""
_ProducerId: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_ProducerEpoch: TypeAlias = Annotated[int, Meta(ge=0, lt=2**15)]


class RecordRemoteStore(msgspec.Struct, frozen=True, tag="record-remote-store", forbid_unknown_fields=True):
    """U1: record the id in the store's marker, unless a topic uses the store that is already recorded."""

    store_id: RandomId


class OpenRemoteLog(msgspec.Struct, frozen=True, tag="open-remote-log", forbid_unknown_fields=True):
    """U2: open an empty remote log at `start`. `seen_index` is that of the leader's metadata."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    random_id: RandomId
    start: Offset
    seen_index: Offset
    epochs: _LastEpoch = ()


class AddRemoteObject(msgspec.Struct, frozen=True, tag="add-remote-object", forbid_unknown_fields=True):
    """U5: add the row of a durable object, or of missing offsets. See `RemoteObject` and `RemoteLog.with_object`."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    prefix: Prefix
    row: tuple[Offset, Offset, _Timestamp, TimeMs, _Size, _Size, _Token]
    epochs: _Epochs = ()
    transactional: bool = False
    unmarked: tuple[tuple[_ProducerId, _ProducerEpoch, bool], ...] = ()


class RaiseRemoteStart(msgspec.Struct, frozen=True, tag="raise-remote-start", forbid_unknown_fields=True):
    """U7: delete the records below `start`."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    prefix: Prefix
    start: Offset
    epochs: _LastEpoch = ()


class SkipRemoteOffsets(msgspec.Struct, frozen=True, tag="skip-remote-offsets", forbid_unknown_fields=True):
    """U12: record that the leader's log differs from the objects below `end`."""

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    prefix: Prefix
    end: Offset


class DropRemoteLog(msgspec.Struct, frozen=True, tag="drop-remote-log", forbid_unknown_fields=True):
    """U9: forget a retired remote log, whose prefix is empty."""

    topic_id: TopicId
    partition: PartitionNumber
    prefix: Prefix


class HoldRemoteRemovals(msgspec.Struct, frozen=True, tag="hold-remote-removals", forbid_unknown_fields=True):
    """U9: keep all brokers from removing objects because one runs on a copied disk, or allow it again."""

    is_held: bool


RemoteLogCommand: TypeAlias = AddRemoteObject | RaiseRemoteStart | SkipRemoteOffsets
"""The commands with which a leader changes its open remote log."""
RemoteCommand: TypeAlias = RecordRemoteStore | OpenRemoteLog | RemoteLogCommand | DropRemoteLog | HoldRemoteRemovals
