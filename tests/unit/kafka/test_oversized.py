"""A request beyond the size limit is divided into parts, within the budget for request memory."""

from __future__ import annotations

import struct
from random import Random

import pytest

from flyq.kafka.apis import APIS
from flyq.kafka.codec import decode, encode
from flyq.kafka.frame_headers import PartHeader
from flyq.kafka.framing import KafkaAssembler
from flyq.kafka.oversized import OversizedRequest
from flyq.kafka.part_responses import join_responses
from flyq.kafka.tables import produce as p
from flyq.kafka.tables.leader_hints import CurrentLeader, NodeEndpoint
from flyq.kafka.wire import Reader
from flyq.model.errors import FrameTooLarge, MalformedFrame
from flyq.model.limits import KIB, MAX_METADATA_UNAUTHENTICATED, MAX_TOPIC_NAME, MIB
from flyq.protocol.assembler import RECEIVE_BUFFER, ByteBudget, Frame
from flyq.records.header import HEADER_SIZE
from tests.support.kafka.listener import request_bytes, sized
from tests.support.seed import SEED

MAX_BATCH, MAX_PART = 3000, 4000
FIRST_RESERVATION = KIB + 32 + MAX_TOPIC_NAME
"""A later part reserves 1 KiB beyond the request's header and the topic's name, which it repeats."""


def decoded(request: bytes, version: int) -> p.ProduceRequest:
    flexible = APIS[0].is_flexible(version)
    reader = Reader(memoryview(request), flexible)
    assert reader.response_header()[:4] == (7).to_bytes(4)
    message = decode(p.ProduceRequest, version, flexible, request[reader.position :])
    assert encode(message, version, flexible) == request[reader.position :]
    return message


def batches(*requests: p.ProduceRequest) -> list[tuple[str, int, bytes]]:
    topics = [topic for request in requests for topic in request.topic_data]
    return [(topic.name, each.index, each.records or b"") for topic in topics for each in topic.partition_data]


def reduced(batch: bytes) -> bytes:
    return batch if len(batch) <= MAX_BATCH else batch[:8] + (len(batch) - 12).to_bytes(4) + batch[12:HEADER_SIZE]


@pytest.mark.parametrize("version", [3, 8, 9, 12])
def test_the_parts_hold_every_batch_in_order_and_stay_within_their_reservation(version: int) -> None:
    random = Random(f"{SEED} {version}")
    for _ in range(15):
        sizes = [0, 70, 70, 1500, MAX_BATCH, MAX_BATCH + 1, 20_000]
        topics = [
            p.ProduceTopic(
                random.choice(["t", "x" * 249]),
                [p.ProducePartition(n, random.randbytes(random.choice(sizes))) for n in range(random.randrange(5))],
            )
            for _ in range(random.randrange(8))
        ]
        whole = p.ProduceRequest(random.choice([None, "id"]), 1, 1234, topics)
        data = memoryview(request_bytes(whole, version, 7))[4:]
        request = OversizedRequest(len(data), True, APIS[0].is_flexible(version), MAX_BATCH, MAX_PART)
        parts: list[bytearray] = []
        while data:
            count, reserved, held = random.randint(1, request.wanted), request.reservation, request.held
            finished, data = request.feed(data[:count]), data[count:]
            assert all(len(part) <= reserved for part in finished) and request.held <= request.reservation <= MAX_PART
            if not finished and request.reservation > reserved:
                assert held <= FIRST_RESERVATION, "much is held while more is awaited"
            parts += finished
        found = [decoded(bytes(part), version) for part in parts]
        assert batches(*found) == [(name, index, reduced(batch)) for name, index, batch in batches(whole)]
        assert {(each.transactional_id, each.acks, each.timeout_ms) for each in found} == {
            (whole.transactional_id, 1, 1234)
        }


HEAD = struct.pack(">hhih", 0, 3, 7, -1) + struct.pack(">hhi", -1, 1, 0)


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (struct.pack(">i", 12_001), FrameTooLarge),
        (struct.pack(">ihci", 1, 1, b"t", 12_000), FrameTooLarge),
        (struct.pack(">ihci", 1, 1, b"t", -1), MalformedFrame),
        (struct.pack(">ih", 1, 250), MalformedFrame),
        (struct.pack(">ihciii", 1, 1, b"t", 1, 0, 2**31 - 1) + bytes(HEADER_SIZE), MalformedFrame),
    ],
)
def test_an_invalid_request_fails_before_the_rest_arrives(body: bytes, error: type[Exception]) -> None:
    with pytest.raises(error):
        OversizedRequest(100 * MIB, True, False, MAX_BATCH, MAX_PART).feed(memoryview(HEAD + body))


class Socket:
    """Delivers bytes to an assembler whose limit is 1 MiB, as a connection does."""

    def __init__(self, budget: ByteBudget, data: bytes) -> None:
        self.assembler = KafkaAssembler(bytearray(RECEIVE_BUFFER), budget, max_payload=MIB)
        self.budget, self.unread, self.peak = budget, memoryview(data), 0
        self.frames: list[Frame] = []

    def read(self, keep: int = 0) -> None:
        """Read until `keep` bytes are left, or until the assembler waits for memory."""
        assembler = self.assembler
        while len(self.unread) > keep and not assembler.awaited_bytes:
            buffer = assembler.get_buffer()
            count = min(len(buffer), len(self.unread) - keep)
            buffer[:count], self.unread = self.unread[:count], self.unread[count:]
            self.frames += assembler.received(count)
            self.peak = max(self.peak, self.budget.used)
            if assembler.awaited_bytes:
                self.budget.wait(assembler.awaited_bytes, assembler.granted, assembler.buffered)

    def finish_requests(self) -> list[Frame]:
        frames, self.frames = self.frames, []
        for frame in frames:
            self.budget.release(frame.cost)
        return frames


def produce(*sizes: int) -> bytes:
    partitions = [p.ProducePartition(number, bytes(size)) for number, size in enumerate(sizes)]
    return request_bytes(p.ProduceRequest(topic_data=[p.ProduceTopic("t", partitions)]), 12, 7)


def test_a_refused_batch_takes_no_memory_and_does_not_wait_for_it() -> None:
    budget = ByteBudget(2 * MIB)
    budget.take(2 * MIB)
    socket = Socket(budget, produce(100) + produce(3 * MIB) + produce(100))
    socket.read()
    assert [isinstance(frame.header, PartHeader) for frame in socket.finish_requests()] == [False, True, False]
    assert socket.peak < 2 * MIB + 2 * KIB and budget.used == 2 * MIB and socket.assembler.is_idle


def test_memory_for_an_earlier_batch_shrinks_while_a_later_one_is_discarded() -> None:
    socket = Socket(ByteBudget(), produce(500 * KIB, 3 * MIB))
    socket.read(keep=MIB)
    assert 500 * KIB < socket.budget.used < 501 * KIB
    socket.assembler.close()
    assert socket.budget.used == 0


def test_requests_take_turns_with_the_memory_for_their_parts() -> None:
    budget, data = ByteBudget(2 * MIB), produce(*[600 * KIB] * 5)
    sockets = [Socket(budget, data) for _ in range(3)]
    headers: list[list] = [[] for _ in sockets]
    for _ in range(9):
        for socket in sockets:
            socket.read()
        for socket, seen in zip(sockets, headers, strict=True):
            seen += [(f.header.payload_size, f.header.is_first, f.header.is_last) for f in socket.finish_requests()]
    assert headers == [[(len(data) - 4, True, False), (0, False, False), (0, False, True)]] * 3
    assert max(socket.peak for socket in sockets) <= 2 * MIB and budget.used == 0


def test_before_a_login_an_oversized_request_is_not_read() -> None:
    socket = Socket(ByteBudget(), sized(HEAD + bytes(MAX_METADATA_UNAUTHENTICATED))[:8])
    socket.assembler.max_payload = MAX_METADATA_UNAUTHENTICATED
    with pytest.raises(FrameTooLarge):
        socket.read()


def test_the_joined_response_has_every_result_and_leader_hint_and_the_longest_throttle_time() -> None:
    moved = p.ProducePartitionResult(1, 6, current_leader=CurrentLeader(2, 5))
    written, node = p.ProducePartitionResult(0, 0, 17), NodeEndpoint(2, "b", 9092)
    responses = [
        p.ProduceResponse([p.ProduceTopicResult("t", [moved])], 900, [node]),
        p.ProduceResponse([p.ProduceTopicResult("t", [written]), p.ProduceTopicResult("u", [moved])], 800, [node]),
    ]
    [joined] = join_responses([encode(response, 12, True) for response in responses], 12, True)
    topics = [p.ProduceTopicResult("t", [moved, written]), p.ProduceTopicResult("u", [moved])]
    assert joined == encode(p.ProduceResponse(topics, 900, [node]), 12, True)
