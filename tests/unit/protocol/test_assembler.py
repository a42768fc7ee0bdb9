"""Frames are reassembled however the stream is split, and buffered bytes count towards the budget."""

from __future__ import annotations

import contextlib
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import FlyqError, FrameTooLarge, MalformedFrame, UnsupportedVersion
from flyq.model.limits import KIB, MIB
from flyq.protocol.assembler import RECEIVE_BUFFER, ByteBudget, FrameAssembler
from flyq.protocol.frame import FRAME, FRAME_SIZE, Kind, crc32c, pack_frame
from flyq.protocol.frame_parser import parse_frame_header, split_frames
from flyq.protocol.splitting import ResponseAssembler
from tests.fuzz.targets.request_parts import split_native
from tests.support.mutations import mutations

SIZES = st.sampled_from([0, 1, 25, 26, 1000, 20 * KIB, 300 * KIB])


def frame_bytes(metadata: bytes, payload: bytes, correlation: int = 1) -> bytes:
    return pack_frame(Kind.REQUEST, 6, 1, correlation, metadata, len(payload)) + payload


def feed(assembler: FrameAssembler, budget: ByteBudget, stream: bytes, steps: list[int]) -> list[tuple[bytes, bytes]]:
    """Receive `stream` in pieces of the given sizes (repeated), as a socket would."""
    out = []
    at = turn = 0
    while at < len(stream):
        buffer = assembler.get_buffer()
        count = min(len(buffer), steps[turn % len(steps)], len(stream) - at)
        turn += 1
        buffer[:count] = stream[at : at + count]
        at += count
        for frame in assembler.received(count):
            out.append((bytes(frame.metadata), bytes(frame.payload)))
            budget.release(frame.cost)
    return out


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.tuples(SIZES.filter(lambda size: size < 100 * KIB), SIZES), min_size=1, max_size=6),
    st.lists(st.integers(1, 400 * KIB), min_size=1, max_size=5),
)
def test_any_split_of_the_stream_gives_the_same_frames(sizes: list[tuple[int, int]], steps: list[int]) -> None:
    frames = [(bytes([i]) * meta, bytes([i + 100]) * payload) for i, (meta, payload) in enumerate(sizes)]
    stream = b"".join(frame_bytes(*frame) for frame in frames)
    budget = ByteBudget()
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
    steps = [max(step, len(stream) // 3000) for step in steps]
    assert feed(assembler, budget, stream, steps) == frames
    assert assembler.is_idle
    assert budget.used == 0


@settings(deadline=None, max_examples=200)
@given(st.binary(max_size=200))
def test_garbage_raises_only_typed_errors(data: bytes) -> None:
    budget = ByteBudget()
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
    with contextlib.suppress(FlyqError):
        feed(assembler, budget, data, [50])
    assembler.close()
    assert budget.used == 0


def test_every_flipped_bit_of_header_and_metadata_is_noticed() -> None:
    good = frame_bytes(b"metadata", b"")
    for bit in range(len(good) * 8):
        bad = bytearray(good)
        bad[bit // 8] ^= 1 << bit % 8
        budget = ByteBudget()
        assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
        try:
            got = feed(assembler, budget, bytes(bad), [len(bad)])
        except FlyqError:
            continue
        assert not got, f"bit {bit} went unnoticed"  # a larger size: the frame waits for bytes that do not come


@pytest.mark.parametrize(
    ("field", "value", "error"),
    [(0, b"XX", MalformedFrame), (1, 9, UnsupportedVersion), (2, 7, MalformedFrame), (5, 1, MalformedFrame),
     (7, 2 * MIB, FrameTooLarge), (8, 0xFFFFFFFF, FrameTooLarge)],
)  # fmt: skip
def test_a_bad_header_is_refused_before_its_body(field: int, value: object, error: type[FlyqError]) -> None:
    fields = list(FRAME.unpack_from(frame_bytes(b"", b"")))
    fields[field] = value
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), ByteBudget())
    assembler.get_buffer()[:FRAME_SIZE] = FRAME.pack(*fields)
    with pytest.raises(error):
        assembler.received(FRAME_SIZE)


@pytest.mark.parametrize(("max_metadata", "max_payload"), [(4, 3), (3, 3), (4, 2)])
def test_damaged_frames_are_read_as_the_layout_says(max_metadata: int, max_payload: int) -> None:
    for data in mutations(pack_frame(1, 40_000, 2, 2**32 - 1, b"meta", 3) + b"abc" + pack_frame(4, 0, 0, 0, b"")):
        split_native(bytes(data), max_metadata, max_payload)
        data[22:26] = crc32c(data[:22] + data[26:30]).to_bytes(4, "big")
        split_native(bytes(data), max_metadata, max_payload)


@pytest.mark.parametrize("position", [-1, 1])
def test_nothing_outside_the_buffer_is_read(position: int) -> None:
    frame = frame_bytes(b"", b"")
    with pytest.raises(MalformedFrame, match="truncated"):
        parse_frame_header(frame, 0, 0, position)
    with pytest.raises(ValueError, match="outside"):
        split_frames(memoryview(frame), position * (FRAME_SIZE + 1), 0, 0, [])


def test_a_large_frame_waits_for_the_budget_and_goes_on() -> None:
    budget = ByteBudget(MIB)
    budget.take(900 * KIB)
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
    payload = bytes(range(256)) * 2048
    stream = frame_bytes(b"m", payload)
    assembler.get_buffer()[:1000] = stream[:1000]
    assert assembler.received(1000) == []
    assert assembler.awaited_bytes == len(stream)
    budget.wait(assembler.awaited_bytes, assembler.granted)
    held = budget.used
    budget.release(900 * KIB)
    assert assembler.awaited_bytes == 0
    assert held == 900 * KIB + 1000
    assert budget.used == len(stream)
    assert feed(assembler, budget, stream[1000:], [70_000]) == [(b"m", payload)]
    assert budget.used == 0


def test_waiters_are_served_in_their_order_and_may_leave() -> None:
    budget = ByteBudget(100)
    budget.take(100)
    order: list[str] = []
    budget.wait(60, lambda: order.append("first"))
    leave = budget.wait(90, lambda: order.append("second"))
    budget.wait(30, lambda: order.append("third"))
    assert not budget.try_take(1), "nobody overtakes those who wait"
    budget.release(60)
    assert order == ["first"]
    leave()
    assert order == ["first"]
    budget.release(40)
    assert order == ["first", "third"]


def test_a_request_larger_than_the_budget_is_served_alone() -> None:
    budget = ByteBudget(10)
    assert budget.try_take(100)
    assert not budget.try_take(1)
    budget.release(100)
    assert budget.try_take(1)


def test_whole_frames_in_front_of_garbage_leave_nothing_in_the_budget() -> None:
    """They are lost with the connection, but their share of the common budget is released."""
    budget = ByteBudget()
    assembler = FrameAssembler(bytearray(RECEIVE_BUFFER), budget)
    stream = frame_bytes(b"m" * 100, b"p" * 5000) * 3 + b"garbage" * 10
    with pytest.raises(MalformedFrame):
        feed(assembler, budget, stream, [len(stream)])
    assembler.close()
    assert budget.used == 0


@pytest.mark.parametrize("steps", [[1, 7, 30 * KIB], [FRAME_SIZE], [17 * KIB], [MIB]], ids=str)
def test_a_client_gets_the_same_frames_however_the_stream_is_split(steps: list[int]) -> None:
    sizes = [0, 1, 1000, 20 * KIB, 3] + [300 * KIB, 0] * (steps != [FRAME_SIZE])
    frames = [(b"%d" % number, bytes([number]) * size) for number, size in enumerate(sizes)]
    assembler = ResponseAssembler(memoryview(bytearray(RECEIVE_BUFFER)), max_metadata=KIB, max_payload=MIB)
    stream, budget = b"".join(frame_bytes(*frame) for frame in frames), Mock()
    assert feed(assembler, budget, stream[:-1], steps) == frames[:-1] and not assembler.is_idle
    assert feed(assembler, budget, stream[-1:], steps) == frames[-1:] and assembler.is_idle


@pytest.mark.parametrize("size", [10, 100 * KIB], ids=["shared buffer", "own buffer"])
def test_a_client_refuses_a_damaged_or_oversized_frame(size: int) -> None:
    stream = frame_bytes(b"metadata", bytes(size))
    for data, limit, error in (stream.replace(b"meta", b"mesa"), size, MalformedFrame), (stream, 9, FrameTooLarge):
        assembler = ResponseAssembler(memoryview(bytearray(RECEIVE_BUFFER)), max_metadata=KIB, max_payload=limit)
        with pytest.raises(error):
            feed(assembler, Mock(), data, [KIB])


@pytest.mark.parametrize(
    ("shared", "payload", "has_own_buffer"),
    [(RECEIVE_BUFFER, KIB, False), (RECEIVE_BUFFER, 20 * KIB, True), (KIB, KIB, True)],
)
def test_a_client_reads_only_a_large_frame_into_its_own_buffer(shared: int, payload: int, has_own_buffer: bool) -> None:
    buffer = bytearray(shared)
    assembler = ResponseAssembler(memoryview(buffer), max_metadata=KIB, max_payload=MIB)
    assert feed(assembler, Mock(), frame_bytes(b"", bytes(payload))[:100], [100]) == [] and not assembler.is_idle
    assert (assembler.get_buffer().obj is not buffer) == has_own_buffer
