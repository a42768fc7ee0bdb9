"""Encoding and decoding a leader's pushes to a follower (L3)."""

from __future__ import annotations

from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.records import TYPICAL, make_batch
from flyq.host.filesystem import Buffer
from flyq.records.header import stamp
from flyq.replica.core.frame_codec import decode_frame, encode_frame, pushed_batches
from flyq.replica.core.messages import PartitionPush, PeerFrame
from flyq.replica.peers.wire import PeerKind, decode_message, encode_message

PUSHES, OFFSET = 10, 1_000_000


def frame() -> PeerFrame:
    """Return a frame with one batch for each of several partitions."""
    batch = make_batch(TYPICAL)
    stamp(batch, 0, OFFSET, 3)
    pushes = [
        PartitionPush(7, partition, 3, 500, OFFSET - 1, 3, OFFSET, 0, 0, 0, 1, memoryview(batch))
        for partition in range(PUSHES)
    ]
    return PeerFrame(1, 1, 9, 8, tuple(pushes))


def encode(sent: PeerFrame) -> list[Buffer]:
    """Return the buffers that the leader writes to the socket."""
    head, payload = encode_frame(sent)
    return encode_message(PeerKind.FRAME, 0, 0, head, payload)


def decode(data: bytes) -> tuple[PeerFrame, int]:
    """Decode as a follower does before appending. Returns the frame and the number of valid batches."""
    message = decode_message(data)
    received = decode_frame(message.head, message.payload)
    return received, sum([len(pushed_batches(push)) for push in received.pushes])


def test_encode_pushes(benchmark: BenchmarkFixture) -> None:
    sent = frame()
    benchmark.extra_info["round"] = f"1 frame of {PUSHES} pushes"
    parts = benchmark(encode, sent)
    assert decode(b"".join(parts)) == (sent, PUSHES)


def test_decode_pushes(benchmark: BenchmarkFixture) -> None:
    sent = frame()
    data = b"".join(encode(sent))
    benchmark.extra_info["round"] = f"1 frame of {PUSHES} pushes, {len(data)} B"
    assert benchmark(decode, data) == (sent, PUSHES)
