"""Batching of transaction operations, its limits, and the outcomes that it reports (T1)."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from flyq.broker.transactions import proposer
from flyq.metadata.commands.group_commands import KafkaOffset
from flyq.metadata.commands.transaction_commands import AddOffsets, AddToTransaction, EndTransaction, InitProducer
from flyq.model.errors import (
    BrokerBusy,
    BrokerShuttingDown,
    FlyqError,
    InvalidRequest,
    NotAvailable,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownTransactionalId,
)
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_OFFSET_METADATA, MAX_TRANSACTION_OPERATIONS


def init(number: int) -> InitProducer:
    return InitProducer(b"id-%d" % number, number, 60_000)


def batch_sizes(rig: Any) -> list[int]:
    return [len(command.operations) for command in rig.commands if hasattr(command, "operations")]


async def occupy(rig: Any) -> tuple[list[Any], list[Any]]:
    """Put as many commands in flight as are sent promptly. Return their results and their gates."""
    rig.holding, futures, gates = True, [], []
    for number in range(proposer.PROMPT_COMMANDS):
        futures.append(rig.proposer.submit(init(1_000 + number)))
        gates.append(await rig.held.get())
    rig.holding = False
    return futures, gates


@pytest.fixture(autouse=True)
def no_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    """An operation that waited for the timer would hang its test."""
    monkeypatch.setattr(proposer, "BUSY_LINGER_SECONDS", 3_600)


async def test_simultaneous_operations_share_a_command_and_fail_alone(rig: Any) -> None:
    operations = [init(1), EndTransaction(b"unknown", 1, 0, True), init(2)]
    results = await asyncio.gather(*map(rig.proposer.submit, operations))
    assert [(r.code, r.producer_id) for r in results] == [(0, 1), (UnknownTransactionalId.code, -1), (0, 2)]
    assert batch_sizes(rig) == [3]
    assert rig.metadata.transaction(b"id-1").updated_ms == 5_000


async def test_operations_collect_only_while_commands_are_in_flight(rig: Any) -> None:
    first, gates = await occupy(rig)
    later = []
    for number in range(5):
        later.append(rig.proposer.submit(init(number)))
        await asyncio.sleep(0)
    later.pop().cancel()
    gates[0].set_result(None)
    await asyncio.gather(first[0], *later)
    assert batch_sizes(rig) == [1, 4]
    assert rig.metadata.image.transactions.get(b"id-4") is None
    first[1].cancel()


async def test_lost_commands_do_not_block_later_ones(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "BUSY_LINGER_SECONDS", 0.001)
    lost, _ = await occupy(rig)
    assert (await rig.proposer.submit(init(1))).ok
    for future in lost:
        assert future.cancel()


async def test_batches_are_split_by_count_and_by_size(rig: Any) -> None:
    count = MAX_TRANSACTION_OPERATIONS + 1
    await asyncio.gather(*(rig.proposer.submit(EndTransaction(b"x", 1, 0, True)) for _ in range(count)))
    sizes = batch_sizes(rig)
    assert (len(sizes), sum(sizes)) == (2, count)
    offsets = [KafkaOffset(1, number, 0, -1, b"m" * MAX_OFFSET_METADATA) for number in range(50)]
    await asyncio.gather(*(rig.proposer.submit(AddOffsets(b"x", 1, 0, b"g", offsets)) for _ in range(6)))
    assert batch_sizes(rig)[2:] == [1] * 6


async def test_a_malformed_operation_does_not_spoil_its_batch(rig: Any) -> None:
    offsets = [KafkaOffset(1, number, 0, -1, b"m" * MAX_OFFSET_METADATA) for number in range(200)]
    good, malformed, large = map(
        rig.proposer.submit, [init(1), AddToTransaction(b"t", 1, 0, [(0, 0)]), AddOffsets(b"t", 1, 0, b"g", offsets)]
    )
    with pytest.raises(InvalidRequest, match="out of range"):
        await malformed
    with pytest.raises(InvalidRequest, match="too large"):
        await large
    assert (await good).ok


async def test_pending_operations_are_bounded(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "MAX_PENDING_BYTES", 1_000)
    for attempt in range(3):  # the second and third show that the room is released
        futures = [rig.proposer.submit(init(10 * attempt + number)) for number in range(4)]
        futures[0].cancel()
        results = await asyncio.gather(*futures[1:], return_exceptions=True)
        assert [isinstance(result, BrokerBusy) for result in results] == [False, False, True]


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (OutcomeUnknown, OutcomeUnknown),
        (RequestTimedOut, OutcomeUnknown),
        (BrokerShuttingDown, OutcomeUnknown),
        (NotAvailable, NotAvailable),
    ],
)
async def test_an_outcome_is_unknown_unless_nothing_was_proposed(
    rig: Any, error: type[FlyqError], reported: type[FlyqError]
) -> None:
    rig.holding = True
    future = rig.proposer.submit(init(1))
    (await rig.held.get()).set_result(error())
    with pytest.raises(reported):
        await future


async def test_stopping_fails_every_operation(rig: Any) -> None:
    in_flight, _ = await occupy(rig)
    queued = rig.proposer.submit(init(1))
    await rig.proposer.stop()
    errors = await asyncio.gather(*in_flight, queued, rig.proposer.submit(init(2)), return_exceptions=True)
    assert list(map(type, errors)) == [OutcomeUnknown, OutcomeUnknown, BrokerShuttingDown, BrokerShuttingDown]
    assert batch_sizes(rig) == []


def after_a_transaction(rig: Any) -> AddToTransaction:
    """Leave a marker for this broker to report, and return the next transaction's addition of that partition."""
    metadata = rig.metadata
    producer = metadata.end(metadata.begin())
    rig.broker_id = metadata.image.partition(PartitionId(*metadata.keys[0])).leader
    metadata.proposed.clear()
    return AddToTransaction(*producer, metadata.keys[:1])


def report(rig: Any) -> Any:
    return rig.proposer.submit(*rig.metadata.reports(rig.metadata.transaction()))


async def test_an_addition_shares_the_command_of_the_report_that_its_write_needs(rig: Any) -> None:
    added = rig.proposer.submit(after_a_transaction(rig))
    for _ in range(10):
        await asyncio.sleep(0)
    assert all(result.ok for result in await asyncio.gather(added, report(rig)))
    assert batch_sizes(rig) == [2]


@pytest.mark.parametrize("case", ["other leader", "other partition", "reported", "report in flight", "no report"])
async def test_an_addition_does_not_wait_for_a_report_that_will_not_come(rig: Any, case: str, monkeypatch) -> None:
    addition = after_a_transaction(rig)
    if case == "other leader":
        rig.broker_id += 1
    elif case == "other partition":
        addition = msgspec.structs.replace(addition, partitions=rig.metadata.keys[1:2])
    elif case == "reported":
        await report(rig)
    elif case == "report in flight":
        rig.holding = True
        reported = report(rig)
        await rig.held.get()
        rig.holding = False
        reported.cancel()
    else:
        monkeypatch.setattr(proposer, "BUSY_LINGER_SECONDS", 0.001)
    async with asyncio.timeout(30):
        assert (await rig.proposer.submit(addition)).ok
