"""Raft messages and their wire format.

    message = head_size:u16 head payload                      head  = strict CBOR array [type, field, ...]
    payload = entries of an append, bytes of a snapshot       entry = term:u64 kind:u8 size:u32 command

Integers are big-endian. Bulk data goes in the payload, because parsing it as CBOR can be a hundred times as slow.
Every message carries its sender's `term` (RF6). `sent_at` is in microseconds on the leader's clock, and a reply echoes
it (RF10). Messages above MAX_RAFT_MESSAGE bytes are rejected before parsing. For any input, `decode` returns a
message with valid fields or raises `MalformedFrame`.
"""

from __future__ import annotations

import struct
from typing import Annotated, Any, TypeAlias

import msgspec
from msgspec import Meta

from flyq.host.filesystem import Buffer
from flyq.model import cbor
from flyq.model.errors import MalformedCbor, MalformedFrame
from flyq.model.limits import (
    MAX_CLUSTER_ID,
    MAX_COMMAND_BYTES,
    MAX_RAFT_MESSAGE,
    MAX_SNAPSHOT_BYTES,
    RAFT_BATCH_ENTRIES,
    RAFT_CHUNK_BYTES,
)
from flyq.raft.journal_format import KIND_VOTERS, KINDS, Entry
from flyq.raft.voter_set import decode_voters

U62: TypeAlias = Annotated[int, Meta(ge=0, le=2**62)]
U32: TypeAlias = Annotated[int, Meta(ge=0, le=2**32 - 1)]
Size: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_SNAPSHOT_BYTES)]
ProcessId: TypeAlias = Annotated[bytes, Meta(min_length=8, max_length=32)]


class _Wire(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A struct that is encoded as an array of its fields, in order."""


class Hello(_Wire, frozen=True):
    """The first message on a connection, in both directions (RF19).

    `process_id` is chosen at random at every start. `incarnation` is a durable number that grows with each restart.
    `rejoin` is set while the sender is rejoining after losing its Raft state (RF18).
    """

    term: U62
    cluster_id: Annotated[str, Meta(min_length=1, max_length=MAX_CLUSTER_ID)]
    node_id: U32
    incarnation: U62
    process_id: ProcessId
    rejoin: bool


class VoteRequest(_Wire, frozen=True):
    """A request for a vote in `term` or, with `pre_vote`, a PreVote for the next term, which changes no state.

    `transfer` means that the previous leader requested this election (RF8). `round` identifies this request for
    votes, and the response echoes it.
    """

    term: U62
    round: U62
    pre_vote: bool
    transfer: bool
    last_index: U62
    last_term: U62


class VoteReply(_Wire, frozen=True):
    """The response to a `VoteRequest`. `term` is the voter's term."""

    term: U62
    round: U62
    pre_vote: bool
    granted: bool


class Append(msgspec.Struct, frozen=True, gc=False):
    """The leader's entries after `prev_index`. An append without entries is a heartbeat or a probe.

    `last_index` is the end of the leader's log, which a rejoining node must pass (V7).
    """

    term: int
    prev_index: int
    prev_term: int
    commit: int
    last_index: int
    sent_at: int
    entries: tuple[Entry, ...] = ()


class AppendReply(_Wire, frozen=True):
    """The response to an `Append`.

    The follower's log matches the leader's up to index `received`, and is also durable up to index `matched`. The
    leader uses `received` for flow control and `matched` to commit entries (RF1b). In a rejection, `prev_index` is that
    of the rejected append and `hint` is the last index that may match.
    """

    term: U62
    ok: bool
    prev_index: U62
    matched: U62
    received: U62
    hint: U62
    sent_at: U62
    rejoin: bool


class SnapshotChunk(_Wire, frozen=True):
    """Part of the snapshot at `index`, starting at `offset`. An empty chunk asks how many bytes the follower has.

    `size` and `crc` (CRC-32C) cover the whole snapshot, and identify it together with its index and term (RF9).
    """

    term: U62
    index: U62
    snapshot_term: U62
    size: Size
    crc: U32
    offset: Size
    last_index: U62
    sent_at: U62
    data: Annotated[bytes, Meta(max_length=RAFT_CHUNK_BYTES)]
    voters: bytes = b""
    """The snapshot's encoded voters. Omitted on the wire until the voters have changed (V11)."""


class SnapshotReply(_Wire, frozen=True):
    """The follower has `offset` bytes of the snapshot. An `AppendReply` follows once the snapshot is installed."""

    term: U62
    index: U62
    crc: U32
    offset: Size
    sent_at: U62
    rejoin: bool


class TimeoutNow(_Wire, frozen=True):
    """A request from the leader of `term` that the peer start an election at once (RF8)."""

    term: U62


class TermQuery(_Wire, frozen=True):
    """Announces a rejoin, without changing the peer's term. `nonce` is unused."""

    term: U62
    nonce: U62


class RejoinDemand(_Wire, frozen=True):
    """Requires the receiver to rejoin, because the receiver runs on an older copy of its data directory (RF19).

    The sender detects this because it has seen a higher incarnation of the receiver, or the same incarnation with
    another process id. The field `incarnation` repeats the value in the receiver's hello.
    """

    term: U62
    incarnation: U62


Message: TypeAlias = (
    Hello
    | VoteRequest
    | VoteReply
    | Append
    | AppendReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | TermQuery
    | RejoinDemand
)


class _WireAppend(_Wire, frozen=True):
    term: U62
    prev_index: U62
    prev_term: U62
    commit: U62
    last_index: U62
    sent_at: U62
    count: Annotated[int, Meta(ge=0, le=RAFT_BATCH_ENTRIES)]


_HEAD_SIZE = struct.Struct(">H")
_ENTRY = struct.Struct(">QBI")
MAX_HEAD = 1024
"""The size limit of a head, in bytes. The largest valid head has about 350."""

_APPEND = 4
_CHUNK = 6
_CHUNK_DATA = SnapshotChunk.__struct_fields__.index("data")
_TYPES: dict[int, type[_Wire]] = {
    1: Hello,
    2: VoteRequest,
    3: VoteReply,
    _APPEND: _WireAppend,
    5: AppendReply,
    _CHUNK: SnapshotChunk,
    7: SnapshotReply,
    8: TimeoutNow,
    9: TermQuery,
    # 10 is reserved: releases up to 0.11.0 sent it in response to a `TermQuery`.
    11: RejoinDemand,
}
_TYPE_IDS: dict[type[Any], int] = {kind: number for number, kind in _TYPES.items()}


def encode(message: Message) -> bytes:
    """Encode a message. The caller must keep it within MAX_RAFT_MESSAGE bytes."""
    fields = list(msgspec.structs.astuple(message))
    if isinstance(message, Append):
        fields[-1] = len(message.entries)
        parts: list[bytes] = []
        for entry in message.entries:
            parts += (_ENTRY.pack(entry.term, entry.kind, len(entry.command)), entry.command)
        return _pack_message(_APPEND, fields, *parts)
    if isinstance(message, SnapshotChunk):
        return _pack_message(_CHUNK, fields[:_CHUNK_DATA] + ([message.voters] if message.voters else []), message.data)
    return _pack_message(_TYPE_IDS[type(message)], fields)


def _pack_message(number: int, fields: list[Any], *payload: bytes) -> bytes:
    head = cbor.encode([number, *fields])
    return b"".join((_HEAD_SIZE.pack(len(head)), head, *payload))


def decode(data: Buffer) -> Message:
    """Decode a message. Raises `MalformedFrame` for any invalid input."""
    if len(data) > MAX_RAFT_MESSAGE:
        raise MalformedFrame(f"a Raft message has {len(data)} bytes; at most {MAX_RAFT_MESSAGE} are allowed")
    head, payload = _split_message(memoryview(data))
    try:
        value = cbor.decode(head, max_depth=2)
    except MalformedCbor as error:
        raise MalformedFrame(f"not a Raft message: {error.message}") from None
    if not isinstance(value, list) or not value or type(value[0]) is not int or value[0] not in _TYPES:
        raise MalformedFrame("not a Raft message: unknown type")
    kind = _TYPES[value[0]]
    fields = value[1:]
    if kind is SnapshotChunk:
        fields, payload = [*fields[:_CHUNK_DATA], bytes(payload), *fields[_CHUNK_DATA:]], payload[:0]
    try:
        message = msgspec.convert(fields, kind, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise MalformedFrame(f"invalid Raft message of type {kind.__name__.lstrip('_')}: {error}") from None
    if isinstance(message, _WireAppend):
        return _decode_append(message, payload)
    if isinstance(message, SnapshotChunk) and len(fields) > _CHUNK_DATA + 1:
        decode_voters(message.voters)
    if payload:
        raise MalformedFrame(f"{len(payload)} bytes follow a Raft message of type {kind.__name__}")
    return message  # type: ignore[return-value]  # every other class in _TYPES is a Message


def _split_message(data: memoryview) -> tuple[memoryview, memoryview]:
    """Split a message into its head and payload."""
    if len(data) < _HEAD_SIZE.size:
        raise MalformedFrame("a Raft message is too short to contain its head size")
    size = int(_HEAD_SIZE.unpack_from(data)[0])
    end = _HEAD_SIZE.size + size
    if size > MAX_HEAD or end > len(data):
        raise MalformedFrame(
            f"a Raft message of {len(data)} bytes declares a head of {size} bytes; the limit is {MAX_HEAD}"
        )
    return data[_HEAD_SIZE.size : end], data[end:]


def _decode_append(wire: _WireAppend, payload: memoryview) -> Append:
    """Parse an append's entries, validate them against its head and assign their indexes."""
    entries = []
    term, position = wire.prev_term, 0
    for index in range(wire.prev_index + 1, wire.prev_index + wire.count + 1):
        start = position + _ENTRY.size
        if start > len(payload):
            raise MalformedFrame(f"an append of {wire.count} entries ends before entry {index}")
        entry_term, kind, size = _ENTRY.unpack_from(payload, position)
        position = start + size
        if size > MAX_COMMAND_BYTES or position > len(payload):
            raise MalformedFrame(f"entry {index} of an append declares {size} bytes, but {len(payload) - start} follow")
        if kind not in KINDS or not term <= entry_term <= wire.term:
            raise MalformedFrame(
                f"invalid append in term {wire.term}: entry {index} has kind {kind}, term {entry_term}"
            )
        term = entry_term
        entries.append(Entry(index, entry_term, kind, bytes(payload[start:position])))
        if kind == KIND_VOTERS:
            decode_voters(entries[-1].command)
    if position != len(payload):
        raise MalformedFrame(f"{len(payload) - position} bytes follow the entries of an append")
    if wire.last_index < wire.prev_index + wire.count:
        raise MalformedFrame(f"an append extends beyond the sender's last index {wire.last_index}")
    return Append(
        wire.term, wire.prev_index, wire.prev_term, wire.commit, wire.last_index, wire.sent_at, tuple(entries)
    )
