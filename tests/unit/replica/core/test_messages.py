"""Replication frames round-trip, and invalid bytes raise a typed error."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import CorruptBatch, FlyqError, InvalidBatch, InvalidRequest
from flyq.model.limits import MAX_PAYLOAD, MAX_PEER_PAYLOAD
from flyq.records.builder import encode_batch, hole_batch
from flyq.replica.core.frame_codec import decode_frame, encode_frame, pushed_batches
from flyq.replica.core.messages import DIVERGED, MAX_ENTRIES, OK, PartitionAck, PartitionPush, PeerFrame

offsets = st.integers(0, 2**62)
epochs = st.integers(0, 2**31 - 1)
maybe = st.integers(-1, 2**62)
pushes = st.builds(
    PartitionPush,
    topic_id=st.integers(1, 2**62),
    partition=st.integers(0, 9999),
    leader_epoch=epochs,
    epoch_start=offsets,
    prev_offset=maybe,
    prev_epoch=st.integers(-1, 2**31 - 1),
    high_watermark=offsets,
    log_start=offsets,
    horizon=offsets,
    generation=offsets,
    rewinds=st.integers(0, 2**60 - 1),
    flush_policy=st.sampled_from(["", "group", "interval", "os"]),
    data=st.binary(max_size=50),
    producers=st.binary(max_size=20),
)
acks = st.builds(
    PartitionAck,
    topic_id=st.integers(1, 2**62),
    partition=st.integers(0, 9999),
    leader_epoch=epochs,
    rewinds=offsets,
    code=st.integers(OK, 4),
    matched=maybe,
    flushed=maybe,
    log_start=maybe,
    high_watermark=maybe,
    hint=maybe,
    epoch=st.integers(-1, 2**31 - 1),
    rejected_offset=maybe,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(st.lists(pushes, max_size=4), st.lists(acks, max_size=4), st.integers(1, 2**62), st.integers(0, 2**62))
def test_round_trip(sent: list[PartitionPush], sent_acks: list[PartitionAck], seq: int, echo: int) -> None:
    frame = PeerFrame(3, 7, seq, echo, tuple(sent), tuple(sent_acks))
    metadata, parts = encode_frame(frame)
    assert decode_frame(metadata, b"".join(parts)) == frame


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.binary(max_size=200), st.binary(max_size=50))
def test_any_bytes_give_a_typed_error_or_a_frame(metadata: bytes, payload: bytes) -> None:
    try:
        frame = decode_frame(metadata, payload)
    except FlyqError:
        return
    assert isinstance(frame, PeerFrame)


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.data())
def test_mutated_frames(data: st.DataObject) -> None:
    frame = PeerFrame(1, 1, 1, 0, (data.draw(pushes),), (data.draw(acks),))
    metadata, parts = encode_frame(frame)
    mutated = bytearray(metadata)
    for _ in range(data.draw(st.integers(1, 4))):
        mutated[data.draw(st.integers(0, len(mutated) - 1))] = data.draw(st.integers(0, 255))
    try:
        found = decode_frame(bytes(mutated), b"".join(parts))
    except FlyqError:
        return
    for push in found.pushes:
        assert 0 <= push.leader_epoch < 2**31 and push.prev_offset >= -1 and 0 <= push.high_watermark <= 2**62


HEAD = struct.Struct(">BiqqqHH")
PUSH = (1, 0, 1, 0, -1, -1, 0, 0, 0, 0, 0, 0, 0)
ACK = (1, 0, 1, 0, 0, *[-1] * 7)


def head(
    *,
    version: int = 2,
    sender: int = 1,
    inc: int = 1,
    seq: int = 1,
    echo: int = 0,
    pushes: object = (),
    acks: object = (),
) -> bytes:
    rows = [struct.pack(">qiiqqiqqqqqii", *row) for row in pushes]
    rows += [struct.pack(">qiiqiqqqqqiq", *row) for row in acks]
    count = len(pushes), len(acks)
    return HEAD.pack(version, sender, inc, seq, echo, *count) + b"".join(rows)


@pytest.mark.parametrize(
    "content",
    [
        b"",
        head()[:-1],
        head() + b"x",
        head(version=1),
        head(sender=-1),
        head(inc=0),
        head(seq=0),
        head(echo=2**62 + 1),
        HEAD.pack(2, 1, 1, 1, 0, MAX_ENTRIES + 1, 0) + bytes((MAX_ENTRIES + 1) * 92),
        HEAD.pack(2, 1, 1, 1, 0, 1, 0),
        HEAD.pack(2, 1, 1, 1, 0, 0, 1),
        head(pushes=[(*PUSH[:-1], 1)]),
        head(pushes=[(*PUSH[:-1], MAX_PAYLOAD + 1)]),
        head(pushes=[(*PUSH[:-2], MAX_PAYLOAD + 1, 0)]),
        head(pushes=[(*PUSH[:-2], -1, 1)]),
        head(pushes=[(0, *PUSH[1:])]),
        head(pushes=[(*PUSH[:4], -2, *PUSH[5:])]),
        head(acks=[(*ACK[:4], 6, *ACK[5:])]),
        head(acks=[(*ACK[:5], -2, *ACK[6:])]),
    ],
)
def test_out_of_range_frames_are_refused(content: bytes) -> None:
    with pytest.raises(InvalidRequest):
        decode_frame(content, b"")


def test_the_refused_frames_are_otherwise_valid() -> None:
    assert decode_frame(head(pushes=[PUSH], acks=[ACK]), b"").acks == (PartitionAck(*ACK),)


def test_sizes_fill_the_payload_exactly() -> None:
    push = PartitionPush(*PUSH[:-2], b"ab", b"c")
    metadata, _ = encode_frame(PeerFrame(1, 1, 1, 0, (push, push)))
    found = decode_frame(metadata, b"abcdef").pushes
    assert [(bytes(p.data), bytes(p.producers)) for p in found] == [(b"ab", b"c"), (b"de", b"f")]
    for wrong in (b"abcde", b"abcdefg"):
        with pytest.raises(InvalidRequest):
            decode_frame(metadata, wrong)


def test_large_frames_are_refused_before_they_are_parsed() -> None:
    with pytest.raises(InvalidRequest):
        decode_frame(head(), bytearray(MAX_PEER_PAYLOAD + 1))


def push_of(*batches: bytes, prev_offset: int = 9, prev_epoch: int = 2, leader_epoch: int = 3) -> PartitionPush:
    return PartitionPush(1, 0, leader_epoch, 20, prev_offset, prev_epoch, 0, 0, 0, 0, 0, b"".join(batches))


def batch(base: int, epoch: int, count: int = 2) -> bytes:
    return bytes(encode_batch([1] * count, None, [b"v"] * count, base_offset=base, leader_epoch=epoch))


def test_pushed_batches_are_dense_and_rise() -> None:
    found = pushed_batches(push_of(batch(10, 2), bytes(hole_batch(12, 19, 2)), batch(20, 3)))
    assert [header.base_offset for _, header in found] == [10, 12, 20]


@pytest.mark.parametrize(
    "push",
    [
        push_of(batch(11, 2)),
        push_of(batch(10, 2), batch(13, 2)),
        push_of(batch(10, 1)),
        push_of(batch(10, 3), batch(12, 2)),
        push_of(batch(10, 4)),
        push_of(batch(10, 2)[:-1]),
        push_of(batch(10, 2)[:-1] + b"x"),
        push_of(b"x" * 61),
    ],
)
def test_batches_that_no_leader_sends(push: PartitionPush) -> None:
    with pytest.raises((CorruptBatch, InvalidBatch)):
        pushed_batches(push)


def test_nacks_say_where_to_resume() -> None:
    ack = PartitionAck(1, 0, 3, 5, DIVERGED, hint=4, epoch=2, rejected_offset=9)
    assert ack.matched == ack.flushed == -1 and ack.id == (1, 0)
