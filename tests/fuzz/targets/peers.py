"""Inter-broker messages: links, replication, Raft, heartbeats and responses about consensus."""

from __future__ import annotations

from typing import Any, get_args

import msgspec

from flyq.broker import retention_defaults, retention_files
from flyq.broker.cluster import cluster_consensus, membership, metadata_check
from flyq.model.cbor import decode, encode
from flyq.model.errors import FlyqError
from flyq.net.peer import frame as transport_frame
from flyq.net.peer import transport
from flyq.raft import journal_format, messages, voter_set
from flyq.records.builder import encode_batch
from flyq.replica.core import frame_codec
from flyq.replica.core import messages as replica
from flyq.replica.peers import wire
from tests.fuzz.examples import example
from tests.fuzz.target import CBOR, Target, Tree


def _link(data: bytes) -> None:
    reader = transport_frame.FrameReader(1000)
    for position in range(0, len(data), 50):
        reader.add(data[position : position + 50])
        while reader.next() is not None:
            pass
        assert reader.buffered_bytes <= 1100


def _link_in_place(data: bytes) -> None:
    reader = transport_frame.FrameReader(100_000, 64)
    position = 0
    while position < len(data):
        buffer = reader.get_buffer()
        size = min(len(buffer), 50, len(data) - position)
        buffer[:size] = data[position : position + size]
        reader.received(size)
        position += size
        while reader.next() is not None:
            pass
        assert reader.buffered_bytes <= position


def _message(data: bytes) -> None:
    kind, correlation, method, head, payload = wire.decode_message(data)
    assert b"".join(wire.encode_message(kind, correlation, method, head, [payload])) == data


def _replication(data: bytes) -> None:
    """The first two bytes are the size of the head."""
    end = 2 + int.from_bytes(data[:2], "big")
    frame = frame_codec.decode_frame(data[2:end], data[end:])
    for push in frame.pushes:
        frame_codec.pushed_batches(push)


def _replication_frames() -> list[bytes]:
    batch = bytes(encode_batch([1, 2], None, [b"a", b"b"]))
    fields = (1, 0, 0, 0, -1, -1, 0, 0, 0, 0, 0)
    pushes = (replica.PartitionPush(*fields, batch, b"snapshot"), replica.PartitionPush(*fields))
    acks = (replica.PartitionAck(1, 0, 0, 0, replica.OK, 5, 4, 0, 3),)
    samples = []
    for frame in (replica.PeerFrame(1, 2, 3, 4, pushes, acks), replica.PeerFrame(1, 2, 3, 4)):
        head, payload = frame_codec.encode_frame(frame)
        samples.append(len(head).to_bytes(2, "big") + head + b"".join(payload))
    return samples


def _raft(data: bytes) -> None:
    message = messages.decode(data)
    assert messages.decode(messages.encode(message)) == message


def _load_raft(data: bytes) -> list[Any]:
    """Split a message into its decoded head and its payload. `_dump_raft` recomputes the size prefix."""
    end = 2 + int.from_bytes(data[:2], "big")
    return [decode(data[2:end]), data[end:]]


def _dump_raft(parts: Any) -> bytes:
    head, payload = encode(parts[0]), parts[1]
    return len(head).to_bytes(2, "big") + head + payload


def _raft_messages() -> list[bytes]:
    voters = voter_set.encode_voters((1, 2))
    entries = journal_format.Entry(5, 1, 0, b"c"), journal_format.Entry(6, 1, journal_format.KIND_VOTERS, voters)
    others = [
        example(kind) for kind in get_args(messages.Message) if kind not in (messages.Append, messages.SnapshotChunk)
    ]
    others += [messages.SnapshotChunk(3, 4, 1, 9, 7, 0, 6, 77, b"state", encoded) for encoded in (b"", voters)]
    return [messages.encode(message) for message in (messages.Append(3, 4, 1, 4, 6, 77, entries), *others)]


_HELLO = transport.Hello("fuzz", 1, 5, bytes(transport.PROCESS_ID_SIZE), False)
_RECOVERED_HELLO = transport.Hello("fuzz", 1, 5, _HELLO.process_id, voters=(1,), voters_changed=True, recovery=9)
_PROPOSED = [7, {"topic_id": 3}, 0, "", {}]

TARGETS = (
    Target("raft-link", _link, [transport_frame.encode_frame(kind, b"x" * kind) for kind in transport_frame.KINDS]),
    Target(
        "peer-link", _link_in_place, [transport_frame.encode_frame(kind, b"x" * 150) for kind in transport_frame.KINDS]
    ),
    Target(
        "peer-messages",
        _message,
        [b"".join(wire.encode_message(kind, 1, 4, b"head", [b"body"][: kind < 4])) for kind in wire.PeerKind],
    ),
    Target("replication", _replication, _replication_frames()),
    Target("raft-messages", _raft, _raft_messages(), tree=Tree(_load_raft, _dump_raft)),
    Target(
        "hello",
        transport.decode_hello,
        [transport.encode_hello(_HELLO), transport.encode_hello(_RECOVERED_HELLO)],
        tree=CBOR,
    ),
    Target("heartbeat", membership.decode_heartbeat, [encode([membership.VERSION, 1, 2, 3])], tree=CBOR),
    Target(
        "metadata-check",
        lambda data: metadata_check._decode(data, tuple[int, int, int]),
        [encode([1, 2, 3])],
        tree=CBOR,
    ),
    Target("proposed", cluster_consensus._decode_proposed, [encode(_PROPOSED)], tree=CBOR),
    Target(
        "peer-retention-file",
        lambda data: retention_files._parse_peers(decode(data)),
        [encode([[[2, 1, {"retention.ms": "-1"}]], {"retention.bytes": "5"}])],
        allowed=(FlyqError, msgspec.ValidationError),
        tree=CBOR,
    ),
    Target(
        "peer-retention",
        retention_defaults._parse_response,
        [encode([True, {"retention.ms": "-1", "offsets.retention.ms": "5"}, {}, {}, [[2, 1, {}]]])],
        allowed=(FlyqError, msgspec.ValidationError),
        tree=CBOR,
    ),
)
