"""Kafka framing, every request table, and the Produce, Fetch and admin handlers."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

from flyq.broker.services.operations import OPERATIONS
from flyq.broker.write_request import WriteRequest
from flyq.kafka.api import Api
from flyq.kafka.apis import APIS
from flyq.kafka.broker import KafkaBroker, KafkaSettings
from flyq.kafka.codec import decode, encode
from flyq.kafka.framing import KafkaAssembler
from flyq.kafka.oversized import OversizedRequest
from flyq.kafka.produce_request import read_produce
from flyq.kafka.session import Call, Session
from flyq.kafka.tables.produce import ProducePartition, ProduceRequest, ProduceTopic
from flyq.kafka.wire import Reader
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.messages import core as m
from flyq.model.messages import kafka_cluster as kc
from flyq.model.messages import security as s
from flyq.model.messages import transaction as t
from flyq.model.messages.broker import DescribeBrokerResponse
from flyq.model.messages.cluster import AlterConfigsResponse, ElectLeadersResponse
from flyq.model.messages.producer import InitProducerIdResponse
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.model.security import Operation, ResourceKind
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.budget import ByteBudget
from flyq.protocol.splitting import RECEIVE_BUFFER
from flyq.records.builder import build_batch
from flyq.records.message import Message
from tests.fuzz.target import Target
from tests.support.kafka.listener import request_bytes
from tests.support.kafka.samples import ADMIN_APIS, sample, served_versions

_BUFFER = bytearray(RECEIVE_BUFFER)
_PARTITIONS = [ProducePartition(n, bytes(build_batch([Message(b"value")], now_ms=1))) for n in range(2)]


def _frames(data: bytes) -> None:
    budget = ByteBudget()
    assembler, seen = KafkaAssembler(_BUFFER, budget, max_payload=1 << 20), b""
    rest = memoryview(data)
    try:
        while rest:
            buffer = assembler.get_buffer()
            count = min(len(buffer), len(rest), 1 + rest[0])
            buffer[:count], rest = rest[:count], rest[count:]
            for frame in assembler.received(count):
                seen += len(frame.payload).to_bytes(4) + frame.payload
                budget.release(frame.cost)
    finally:
        assembler.close()
        assert budget.used == 0 and data.startswith(seen)


def _oversized(data: bytes) -> None:
    """The parts name the same partitions as the whole request. The first byte selects the encoding."""
    flexible, data = data[:1] != b"\0", data[1:]

    def partitions(request: bytes) -> list[tuple[str, int]]:
        reader = Reader(memoryview(request), flexible)
        reader.response_header()
        return [(name, batch[0]) for name, _, batches in read_produce(reader)[3] for batch in batches]

    parts = OversizedRequest(len(data), True, flexible, 100, 400).feed(memoryview(data))
    assert parts and [each for part in parts for each in partitions(bytes(part))] == partitions(data)


def _oversized_seed(version: int) -> bytes:
    request = ProduceRequest(topic_data=[ProduceTopic("t", [*_PARTITIONS, ProducePartition(2, bytes(200))] * 2)] * 2)
    return bytes([APIS[0].is_flexible(version)]) + request_bytes(request, version)[4:]


def _table(api: Api, version: int, body: bytes) -> None:
    flexible = api.is_flexible(version)
    request = decode(api.request, version, flexible, body)
    assert decode(api.request, version, flexible, encode(request, version, flexible)) == request


def _execute(request: ServiceRequest) -> Reply:
    message: Any = request.message
    count = len(message.partitions)
    return Reply(m.FetchResponse([m.FetchResult(size=3)] * count), [b"a", b"bc"] * count)


def _execute_writes(request: WriteRequest) -> None:
    for write in request.writes:
        write.served = SimpleNamespace(log_start_offset=0)
    request.settle(request.response())


class _EveryTopic(MetadataImage):
    def topic(self, name: str) -> Any:
        return SimpleNamespace(topic_id=len(name))


def _broker(execute: Callable[[ServiceRequest], Reply], image: MetadataImage) -> KafkaBroker:
    registry = ConnectionRegistry(execute)
    core: Any = SimpleNamespace(
        cluster_id="c", execute=execute, log_start_offset=max, leader=1, logins=None, registry=registry, image=image
    )
    core.execute_writes = _execute_writes
    return KafkaBroker(core, 1, KafkaSettings())


_BROKER = _broker(_execute, _EveryTopic("c"))


def _call(broker: KafkaBroker, version: int, flexible: bool) -> Call:
    session = Session(broker, Peer())
    return Call(session, version, flexible)


def _handler(api: Api, version: int, body: bytes) -> None:
    flexible = api.is_flexible(version)
    call = _call(_BROKER, version, flexible)
    response = api.serve(call, Reader(memoryview(bytearray(body)), flexible))
    if response := response.result_or_self() if isinstance(response, WriteRequest) else response:
        try:
            decode(api.response, version, flexible, b"".join(response))
        except FlyqError as error:
            raise AssertionError("malformed response") from error


_RESPONSES = {
    type(response): response
    for response in (
        m.MetadataResponse("c", 1, 1, [], [m.TopicInfo(name="é", partitions=[m.PartitionInfo(0, 1, 1, [1], [1])] * 3)]),
        s.DescribeAclsResponse(True, [s.AclInfo("User:a", Operation.READ, ResourceKind.GROUP, r"\xff", True)]),
        DescribeBrokerResponse(1, "c", "1"),
        AlterConfigsResponse({}),
        ElectLeadersResponse([]),
        InitProducerIdResponse(1, 0),
        t.TransactionResponse(1, 0),
        kc.ListConfigResourcesResponse({kind: ["é"] for kind in ResourceKind}),
        kc.DescribeQuorumResponse(1, 1, 1, [kc.QuorumMember(1, 1, 0, 0), kc.QuorumMember(2)], [kc.QuorumMember(4)]),
    )
}


def _succeed(request: ServiceRequest) -> Reply:
    operation = OPERATIONS[type(request.message)]
    if isinstance(request.message, t.DescribeTransactionsRequest):
        names = request.message.transactional_ids or [b"\xff"]
        found = [t.TransactionInfo(transactional_id=name, state="open", partitions=[("é", 0)]) for name in names]
        return Reply(t.DescribeTransactionsResponse(found))
    if each := operation.permission.each:
        results = [each.refused(item, {}) for item in getattr(request.message, each.items)]  # without error fields
        return Reply(operation.response(**{each.results: results}))
    if isinstance(request.message, kc.CheckReplicasRequest):
        return Reply(kc.CheckReplicasResponse([m.Result()] * len(request.message.partitions)))
    return Reply(_RESPONSES.get(operation.response) or operation.response())


def _admin(api: Api, version: int, body: bytes) -> None:
    flexible = api.is_flexible(version)
    call = _call(_broker(_succeed, MetadataImage("c")), version, flexible)
    pending: Any = api.serve(call, Reader(memoryview(body), flexible))
    try:
        response = asyncio.run(pending)
    except FlyqError as error:
        response = api.error_response(call, error)
        assert response is not None, f"a well-formed request got no response: {error}"
    try:
        decode(api.response, version, flexible, b"".join(response))
    except FlyqError as error:
        raise AssertionError("a well-formed request got no valid response") from error


def _target(name: str, apis: Iterable[Api], run: Callable[[Api, int, bytes], None]) -> Target:
    """The first two bytes of an input select the API and version."""
    choices = [(api, version) for api in apis for version in served_versions(api)]
    seeds = []
    for index, (api, version) in enumerate(choices):
        request = sample(api.request, version, itertools.cycle(range(1, 4)), False)
        if api.title == "Produce":
            request = ProduceRequest(topic_data=[ProduceTopic("t", _PARTITIONS)])
        elif api.title == "ListTransactions":
            request.transactional_id_pattern = None  # a pattern would start a process for most mutations
        elif api.title == "Fetch":
            request.session_epoch = version % 3 - 1  # without a session, full or incremental
            for number, topic in enumerate(request.topics, 1):
                topic.topic_id = _BROKER.topic_uuid(number)
        seeds.append(index.to_bytes(2) + encode(request, version, api.is_flexible(version)))
    return Target(name, lambda data: run(*choices[int.from_bytes(data[:2]) % len(choices)], data[2:]), seeds)


TARGETS = (
    Target("kafka_frames", _frames, [(b"\0\0\0\x0a\0\x12" + bytes(8)) * 3]),
    Target("kafka_oversized", _oversized, [_oversized_seed(8), _oversized_seed(12)]),
    _target("kafka_tables", APIS.values(), _table),
    _target("kafka_admin", ADMIN_APIS, _admin),
    _target("kafka_handlers", (APIS[0], APIS[1]), _handler),
)
