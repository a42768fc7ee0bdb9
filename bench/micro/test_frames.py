"""Parsing frames from a byte stream."""

from __future__ import annotations

from pytest_benchmark.fixture import BenchmarkFixture

from flyq.protocol.assembler import RECEIVE_BUFFER, ByteBudget, Frame, FrameAssembler
from flyq.protocol.frame import Kind, pack_frame

METADATA = bytes(60)


def assemble(assembler: FrameAssembler, budget: ByteBudget, stream: memoryview) -> list[Frame]:
    """Feed `stream` to the assembler, one buffer at a time, and release each frame's memory budget."""
    frames, position = [], 0
    while position < len(stream):
        buffer = assembler.get_buffer()
        count = min(len(buffer), len(stream) - position)
        buffer[:count] = stream[position : position + count]
        position += count
        for frame in assembler.received(count):
            budget.release(frame.cost)
            frames.append(frame)
    return frames


def test_many_small(benchmark: BenchmarkFixture) -> None:
    count, payload = 1000, bytes(100)
    stream = b"".join(
        pack_frame(Kind.REQUEST, 6, 1, number, METADATA, len(payload)) + payload for number in range(count)
    )
    budget = ByteBudget()
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
    benchmark.extra_info["round"] = f"{count} frames of {len(stream) // count} B"
    frames = benchmark(assemble, assembler, budget, memoryview(stream))
    assert [frame.header.correlation_id for frame in frames] == list(range(count))
    assert all(frame.payload == payload for frame in frames)
    assert assembler.is_idle and not budget.used


def test_one_large(benchmark: BenchmarkFixture) -> None:
    payload = bytes(range(256)) * 4096
    stream = pack_frame(Kind.REQUEST, 6, 1, 9, METADATA, len(payload)) + payload
    budget = ByteBudget()
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
    benchmark.extra_info["round"] = f"1 frame of {len(stream)} B"
    [frame] = benchmark(assemble, assembler, budget, memoryview(stream))
    assert frame.header.correlation_id == 9
    assert frame.payload == payload
    assert assembler.is_idle and not budget.used
