"""Transactional produce requests: validation, delays, `add` and refusals (T3, T5)."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.broker.services.writes import early_writes
from flyq.broker.services.writes.early_writes import EarlyWrites, TransactionMetadata
from flyq.broker.services.writes.produce import ProduceHandler
from flyq.broker.transactions.changes import TransactionChanges
from flyq.metadata.commands.transaction_commands import AbortTransaction, AddToTransaction, OperationResult
from flyq.model import errors as e
from flyq.model.messages import core as m
from flyq.model.request import Reply
from flyq.protocol import apis
from flyq.records.builder import encode_batch
from flyq.records.header import CONTROL, HOLE, TIMESTAMP_LOG_APPEND, TRANSACTIONAL, check_batch, parse_header, seal
from flyq.records.markers import COMMIT, marker_batch
from tests.support.kafka import requests as kafka_requests
from tests.support.transactions.metadata import Producer, TransactionCluster


def batch(producer: Producer, sequence: int = 0, attributes: int = TRANSACTIONAL) -> bytearray:
    data = encode_batch([1], None, [b"v" * 100], producer=(*producer[1:], sequence))
    seal(data, parse_header(data)._replace(attributes=attributes), 0)
    return data


class Rig:
    """A leader of three partitions. Its image follows `cluster` only at `catch_up`, a barrier or an `add`."""

    def __init__(self, world: Any, fake_partition: Any, make_request: Any) -> None:
        self.cluster, self.changes = TransactionCluster(), TransactionChanges()
        self.image = self.cluster.image
        self.partitions = [world.add(fake_partition(*key)) for key in self.cluster.keys]
        self.calls: list[Any] = []
        self.called, self.controller_answers = asyncio.Event(), asyncio.Event()
        self.controller_answers.set()
        self.failure: e.FlyqError | None = None
        world.configure(image=lambda: self.image)
        self.early_writes = EarlyWrites(
            TransactionMetadata(lambda: self.image, self._barrier, self._add, self.changes.wait)
        )
        self._handler = ProduceHandler(world.logs, self.early_writes, None)
        self._make_request = make_request

    def catch_up(self) -> None:
        before, self.image = self.image, self.cluster.image
        self.changes.changed(before.transactions, self.image.transactions)

    async def _call(self, call: Any) -> None:
        self.calls.append(call)
        self.called.set()
        await self.controller_answers.wait()
        if self.failure is not None:
            raise self.failure

    async def _barrier(self, deadline: float) -> None:
        await self._call("barrier")
        self.catch_up()

    async def _add(self, operation: AddToTransaction) -> OperationResult:
        await self._call(operation)
        [result] = self.cluster.run(operation)
        self.catch_up()
        return result

    def send(self, *batches: bytes | bytearray, name: bytes | None = b"t", **fields: Any) -> Any:
        """Send one batch to each of the first partitions."""
        parts = [m.ProducePartition(*key, len(data)) for key, data in zip(self.cluster.keys, batches, strict=False)]
        request = m.ProduceRequest(parts, transactional_id=name, **fields)
        return self._handler.produce(self._make_request(apis.PRODUCE, request, b"".join(batches)))

    def written(self) -> list[tuple[int, int]]:
        """The producer id and sequence of each batch in the first partition."""
        headers = [parse_header(data) for data, _ in self.partitions[0].produced]
        return [(header.producer_id, header.base_sequence) for header in headers]


async def results(reply: Any) -> list[m.ProduceResult]:
    return (reply if isinstance(reply, Reply) else await reply).message.partitions


async def codes(*replies: Any) -> list[int]:
    return [result.error for reply in replies for result in await results(reply)]


async def run_ready_tasks() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.fixture
async def rig(world: Any, fake_partition: Any, make_request: Any, monkeypatch: pytest.MonkeyPatch) -> Rig:
    monkeypatch.setattr(early_writes, "MAX_DELAY_SECONDS", 60.0)
    monkeypatch.setattr(early_writes, "BARRIER_DELAY_SECONDS", 0.0)
    return Rig(world, fake_partition, make_request)


@pytest.fixture
def producer(rig: Rig) -> Producer:
    """Has an open transaction in the first partition, and the leader knows it."""
    producer = rig.cluster.begin()
    rig.catch_up()
    return producer


# -- validation ---------------------------------------------------------------------------------------------------


async def test_an_admitted_write_is_appended_before_the_call_returns(rig, producer):
    native = rig.send(batch(producer))
    data = kafka_requests.batch(b"v", producer=(*producer[1:], 1), transactional=True)
    kafka = rig.send(data, format=2)
    assert await codes(native) == [0] and isinstance(native, Reply) and await codes(kafka) == [0]
    assert rig.written() == [(producer[1], 0), (producer[1], 1)] and rig.calls == []


async def test_a_transactional_append_is_not_deferred(rig, producer):
    rig.partitions[0].produce = append = Mock(wraps=rig.partitions[0].produce)
    assert await codes(rig.send(batch(producer))) == [0]
    assert not append.call_args.kwargs["may_defer"]


@pytest.mark.parametrize("flags", [CONTROL, COMMIT, CONTROL | COMMIT, HOLE, TIMESTAMP_LOG_APPEND])
async def test_a_client_cannot_set_other_flags(rig, producer, flags):
    assert await codes(rig.send(batch(producer, attributes=TRANSACTIONAL | flags))) == [e.InvalidBatch.code]
    assert rig.written() == []


async def test_malformed_transactional_writes_are_refused_with_their_cause(rig, producer):
    name, producer_id, epoch = producer
    refused = {
        "only brokers": rig.send(marker_batch(producer_id, epoch, commit=True, index=1, now_ms=1)),
        "without a transactional id": rig.send(batch(producer), name=None),
        "needs a producer id": rig.send(batch((name, -1, -1), -1)),
        "all must be": rig.send(batch(producer, attributes=0) + batch(producer, 1)),
        "same producer id and epoch": rig.send(batch(producer) + batch((name, producer_id, epoch + 1))),
        "acks=-1": rig.send(batch(producer), acks=1, add_partitions=True),
    }
    for cause, reply in refused.items():
        [result] = await results(reply)
        assert cause in result.message
    assert rig.written() == [] and rig.calls == []


async def test_a_plain_batch_needs_no_transaction(rig):
    assert await codes(rig.send(batch((b"", -1, -1), -1, attributes=0))) == [0]


@pytest.mark.parametrize("config", [{"compression_type": "zstd"}, {"validators": "record-count"}])
async def test_checks_and_rewrites_keep_the_flag(rig, producer, config):
    partition = rig.partitions[0]
    partition.config = type(partition.config)(**config)
    data = encode_batch([1, 9], None, [b"[1]"] * 2, producer=(*producer[1:], 0))
    seal(data, parse_header(data)._replace(attributes=TRANSACTIONAL, max_timestamp=5), 0)  # the broker corrects this
    assert await codes(rig.send(data)) == [0]
    [(stored, _)] = partition.produced
    header = check_batch(stored, 0, len(stored))
    assert header.attributes & TRANSACTIONAL and (header.producer_id, header.max_timestamp) == (producer[1], 9)
    assert bool(header.codec) == ("compression_type" in config)


# -- delays -------------------------------------------------------------------------------------------------------


async def test_a_lagging_leader_waits_for_its_image_without_a_barrier(rig, monkeypatch):
    monkeypatch.setattr(early_writes, "BARRIER_DELAY_SECONDS", 60.0)
    producer = rig.cluster.begin()
    first = rig.send(batch(producer))
    await run_ready_tasks()
    assert rig.written() == []
    rig.catch_up()
    second = rig.send(batch(producer, 1))  # admitted on arrival, but must not overtake
    assert await codes(first, second) == [0, 0]
    assert (
        rig.written() == [(producer[1], 0), (producer[1], 1)] and rig.calls == [] and not rig.early_writes._last_delayed
    )


async def test_a_barrier_admits_a_write_that_the_image_refused(rig):
    assert await codes(rig.send(batch(rig.cluster.begin()))) == [0] and rig.calls == ["barrier"]


async def test_t5_writes_wait_in_order_for_the_report_and_other_producers_do_not(rig, producer):
    producer, other = rig.cluster.end(producer), rig.cluster.begin(b"other")
    delayed = [rig.send(batch(producer, sequence), add_partitions=True) for sequence in range(3)]
    await rig.called.wait()
    await run_ready_tasks()
    assert await codes(rig.send(batch(other), name=b"other")) == [0] and rig.written() == [(other[1], 0)]
    rig.cluster.report()
    rig.catch_up()
    assert await codes(*delayed) == [0, 0, 0]
    assert rig.written()[1:] == [(producer[1], sequence) for sequence in range(3)] and len(rig.calls) == 1


async def test_one_add_covers_the_missing_partitions_of_a_request(rig, producer):
    assert await codes(rig.send(*[batch(producer)] * 3, add_partitions=True)) == [0, 0, 0]
    assert rig.calls == [AddToTransaction(*producer, rig.cluster.keys[1:])]


async def test_a_delay_that_expires_fails_the_writes_behind_it(rig, producer):
    producer = rig.cluster.end(producer)
    rig.cluster.ok(AddToTransaction(*producer, rig.cluster.keys[:1]))
    rig.catch_up()
    early_writes.MAX_DELAY_SECONDS = 0.0  # the fixture restores it
    first = rig.send(batch(producer))
    early_writes.MAX_DELAY_SECONDS = 60.0
    second = rig.send(batch(producer, 1))
    assert await codes(first, second) == [e.TransactionNotReady.code] * 2
    rig.cluster.report()
    rig.catch_up()
    assert await codes(rig.send(batch(producer))) == [0] and rig.written() == [(producer[1], 0)]


async def test_a_write_is_not_delayed_beyond_the_timeout_of_its_request(rig):
    producer = rig.cluster.init()
    rig.controller_answers.clear()
    reply = await rig.send(batch(producer), add_partitions=True, timeout_ms=0)
    if reply.payload_released is not None:
        await reply.payload_released
    await rig.called.wait()
    rig.controller_answers.set()
    await asyncio.gather(*rig.early_writes._confirming)
    await run_ready_tasks()
    assert rig.written() == [] and rig.cluster.transaction().opened


# -- refusals -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("add", [False, True])
async def test_a_fenced_producer_learns_the_cause_only_from_current_metadata(rig, producer, add):
    rig.cluster.ok(AbortTransaction(b"t"))
    rig.catch_up()
    rig.controller_answers.clear()
    reply = rig.send(batch(producer), add_partitions=add)
    await rig.called.wait()
    await run_ready_tasks()
    assert not reply.is_done
    rig.controller_answers.set()
    [result] = await results(reply)
    assert (result.error, result.details["cause"]) == (e.FencedProducer.code, "operator")


async def test_a_partition_that_was_not_added_is_refused(rig, producer):
    assert await codes(rig.send(*[batch(producer)] * 3)) == [0, *[e.InvalidTransactionState.code] * 2]
    assert rig.calls == ["barrier"]


@pytest.mark.parametrize("add", [False, True])
@pytest.mark.parametrize("name", [b"other", b"missing"])
async def test_the_producer_id_must_belong_to_the_authorized_transactional_id(rig, producer, name, add):
    rig.cluster.begin(b"other")
    assert await codes(rig.send(batch(producer), name=name, add_partitions=add)) == [e.UnknownTransactionalId.code]


@pytest.mark.parametrize("add", [False, True])
@pytest.mark.parametrize("failure", [e.NotAvailable, e.OutcomeUnknown])
async def test_without_the_controller_a_refusal_is_retriable(rig, failure, add):
    producer, rig.failure = rig.cluster.init(), failure("no quorum")
    [result] = await results(rig.send(batch(producer), add_partitions=add))
    assert result.error == e.TransactionNotReady.code and "no quorum" in result.message


async def test_a_transaction_that_ends_during_the_delay_refuses_the_write(rig, producer):
    reply = rig.send(batch(rig.cluster.end(producer)), add_partitions=True)
    await rig.called.wait()
    await run_ready_tasks()
    rig.cluster.init()
    rig.catch_up()
    assert await codes(reply) == [e.FencedProducer.code] and rig.written() == []
