"""The transaction requests, through `BrokerServices.execute` (T1, T2, T5, T6)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from flyq.broker.services.admin import transactions as admin
from flyq.broker.services.coordination import groups, transactions
from flyq.metadata.commands.transaction_commands import AddToTransaction, ReportMarkerAt
from flyq.metadata.image.transaction_image import LAST_EPOCH
from flyq.model import errors
from flyq.model.limits import MAX_OFFSET_METADATA
from flyq.model.messages import offset as o
from flyq.model.messages import transaction as t
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.kafka_group import KafkaOffsetsRequest, NamedOffset
from flyq.model.request import Peer
from flyq.model.security import ANONYMOUS, Acl, Operation, Quota, ResourceKind, SecurityView
from flyq.security.audit.log import CHANGE
from tests.support.transactions.metadata import Producer


async def init(rig: Any, name: bytes = b"t", peer: Peer | None = None) -> Producer:
    response = await rig.start(t.InitTransactionsRequest(name), peer)
    return name, response.producer_id, response.producer_epoch


def refs(rig: Any, *numbers: int) -> list[PartitionRef]:
    return [PartitionRef(rig.metadata.topic_id, number) for number in numbers]


def add(rig: Any, producer: Producer, *numbers: int) -> t.AddPartitionsToTransactionRequest:
    return t.AddPartitionsToTransactionRequest(*producer, refs(rig, *numbers))


def end(producer: Producer, commit: bool = True) -> t.EndTransactionRequest:
    return t.EndTransactionRequest(*producer, commit, version_2=False)


async def hold_offset(rig: Any, producer: Producer, partition: int, offset: int) -> None:
    await rig.start(t.AddGroupToTransactionRequest(*producer, b"g"))
    offsets = [NamedOffset(topic="orders", partition=partition, offset=offset)]
    assert not (await rig.start(t.TransactionOffsetsRequest(*producer, b"g", offsets))).partitions[0].error


async def report(rig: Any, number: int) -> None:
    key = rig.metadata.keys[number]
    await rig.proposer.submit(ReportMarkerAt(b"t", *key, rig.metadata.transaction().unmarked[key].index, (1, 0)))


async def idle() -> None:
    """Let every task run until it waits. The rig has no I/O, so that takes a fixed number of iterations."""
    for _ in range(30):
        await asyncio.sleep(0)


def enforce(rig: Any, *acls: Acl) -> None:
    machine = rig.metadata.machine
    view = SecurityView(enabled=True, acls=tuple(sorted(acls)), index=1, secret=b"s" * 32)
    machine.image = machine.image.with_security(machine.image.index, view)


@pytest.fixture(autouse=True)
def long_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "MARKER_WAIT_SECONDS", 3_600)
    monkeypatch.setattr(groups, "STABLE_WAIT_SECONDS", 3_600)


# -- starting -----------------------------------------------------------------------------------------------------


async def test_the_first_init_gives_the_id_a_coordinator(new_rig: Any) -> None:
    metadata = new_rig.metadata
    with pytest.raises(errors.UnknownTransactionalId):
        await new_rig.start(t.EndTransactionRequest(b"t", 1, 0, True))
    assert (await init(new_rig))[2] == 0
    found = await new_rig.start(t.FindTransactionCoordinatorRequest(b"t"))
    assert found.coordinator == metadata.image.groups.partition_of(b"t").coordinator
    assert found.port == 7170 + found.coordinator


@pytest.mark.parametrize("timeout_ms", [-1, 0, 900_001])
async def test_a_timeout_outside_the_limit_changes_nothing(new_rig: Any, timeout_ms: int) -> None:
    before = new_rig.commands
    with pytest.raises(errors.InvalidTransactionTimeout, match=r"limits\.max_transaction_timeout_ms"):
        await new_rig.start(t.InitTransactionsRequest(b"t", timeout_ms))
    assert new_rig.commands == before


@pytest.mark.parametrize("request_type", [t.InitTransactionsRequest, t.AbortTransactionRequest])
async def test_a_producer_id_needs_its_epoch(rig: Any, request_type: Any) -> None:
    with pytest.raises(errors.InvalidRequest, match="give both, or neither"):
        await rig.start(request_type(b"t", producer_id=1))


async def test_only_new_ids_count_against_the_quota_of_producer_ids(rig: Any) -> None:
    rig.quotas.use({ANONYMOUS: Quota(ANONYMOUS, {"producer_ids": 1})})
    assert [(await init(rig))[2] for _ in range(3)] == [0, 1, 2]
    with pytest.raises(errors.QuotaExceeded):
        await init(rig, b"other")


async def test_another_user_gets_another_producer_id(rig: Any) -> None:
    enforce(rig, Acl("User:*", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "t"))
    peer, producers = Peer(), []
    for peer.principal in ("User:ann", "User:ann", "User:bob"):
        producers.append(await init(rig, peer=peer))
    assert [epoch for _, _, epoch in producers] == [0, 1, 0]
    assert producers[0][1] == producers[1][1] != producers[2][1]


async def test_a_producer_id_gives_no_access_to_another_users_transaction(rig: Any) -> None:
    enforce(
        rig,
        Acl("User:*", Operation.ALL, ResourceKind.TOPIC, "orders"),
        Acl("User:ann", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "t"),
        Acl("User:bob", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "bob"),
    )
    ann, bob = Peer(), Peer()
    ann.principal, bob.principal = "User:ann", "User:bob"
    producer = await init(rig, peer=ann)
    await rig.start(add(rig, producer, 0), ann)
    await rig.start(add(rig, await init(rig, b"bob", bob), 0), bob)
    before = rig.metadata.transaction()
    for name, error in ((b"t", errors.NotAuthorized), (b"bob", errors.UnknownTransactionalId)):
        foreign = (name, *producer[1:])
        abort = t.AbortTransactionRequest(name, producer_id=producer[1], producer_epoch=producer[2])
        for request in (add(rig, foreign, 1), end(foreign), end(foreign, False), abort):
            with pytest.raises(error):
                await rig.start(request, bob)
    listed = await rig.start(t.DescribeTransactionsRequest(), bob)
    assert [info.transactional_id for info in listed.transactions] == [b"bob"]
    assert rig.metadata.transaction() is before


async def test_only_the_connection_that_added_partitions_adds_a_group_from_the_image(rig: Any) -> None:
    producer, machine = await init(rig), rig.metadata.machine
    await rig.start(add(rig, producer, 0))
    request, before = t.AddGroupToTransactionRequest(*producer, b"g"), rig.commands
    await rig.start(request)
    assert rig.commands == before
    outdated = machine.image
    await rig.start(end(producer))
    # The producer moves to a broker that still shows the previous transaction open.
    current, machine.image, rig.holding = machine.image, outdated, True
    response = rig.start(request, Peer(seen_index=current.index))
    await idle()
    assert not response.done()
    machine.image = current
    rig.held.get_nowait().set_result(None)
    await response
    assert rig.metadata.transaction().opened


async def test_ending_the_last_epoch_gives_a_new_producer_id(rig: Any) -> None:
    _, producer_id, _ = await init(rig)
    machine, state = rig.metadata.machine, replace(rig.metadata.transaction(), producer_epoch=LAST_EPOCH)
    machine.image = machine.image.with_transactions(
        machine.image.index, machine.image.transactions.changed({b"t": state})
    )
    request = t.EndTransactionRequest(b"t", producer_id, LAST_EPOCH, False)
    first, repeated = await rig.start(request), await rig.start(request)
    assert producer_id != first.producer_id == repeated.producer_id
    assert first.producer_epoch == repeated.producer_epoch == 0


# -- delayed requests (T1) ----------------------------------------------------------------------------------------


async def test_a_request_from_an_abandoned_connection_does_not_end_the_next_transaction(rig: Any) -> None:
    old = Peer()
    producer = await init(rig, peer=old)
    await rig.start(add(rig, producer, 0), old)
    rig.peer = Peer(seen_index=rig.metadata.image.index)
    await rig.start(end(producer))
    await rig.start(add(rig, producer, 1))
    with pytest.raises(errors.TransactionNotReady):
        await rig.start(end(producer), old)
    assert rig.metadata.transaction().state == "open"
    await rig.start(end(producer), old)  # a client that is still there retries
    assert rig.metadata.transaction().state == "committing"


async def test_seen_is_taken_when_the_request_arrives(rig: Any) -> None:
    await init(rig)
    peer = Peer()
    delayed = rig.start(t.InitTransactionsRequest(b"t"), peer)
    peer.seen_index = rig.metadata.image.index  # as another response on the connection would
    with pytest.raises(errors.TransactionNotReady):
        await delayed


async def test_an_unconfirmed_end_is_unknown_and_can_be_repeated(rig: Any) -> None:
    producer = await init(rig)
    await rig.start(add(rig, producer, 0))
    rig.holding = True
    unconfirmed = rig.start(t.EndTransactionRequest(*producer, True, timeout_ms=200))
    gate = await rig.held.get()
    with pytest.raises(errors.OutcomeUnknown):
        await unconfirmed
    rig.holding = False
    gate.set_result(None)
    await idle()
    assert (await rig.start(t.EndTransactionRequest(*producer, True))).producer_epoch == 1
    with pytest.raises(errors.InvalidTransactionState, match="already been committed"):
        await rig.start(t.EndTransactionRequest(*producer, False))


async def test_adding_a_group_needs_a_command_only_to_open_the_transaction(rig: Any) -> None:
    name, producer_id, epoch = await init(rig)
    before = len(rig.commands)
    for _ in range(3):
        await rig.start(t.AddGroupToTransactionRequest(name, producer_id, epoch, b"g"))
    assert (len(rig.commands), rig.metadata.transaction().state) == (before + 1, "open")
    with pytest.raises(errors.FencedProducer):
        await rig.start(t.AddGroupToTransactionRequest(name, producer_id, epoch + 1, b"g"))


# -- waiting for markers (T5) -------------------------------------------------------------------------------------


async def with_missing_markers(rig: Any) -> Producer:
    producer = await init(rig)
    await rig.start(add(rig, producer, 0, 1, 2))
    await rig.start(end(producer))
    return producer


async def test_a_new_producer_waits_for_all_markers_of_its_predecessor(rig: Any) -> None:
    predecessor = await with_missing_markers(rig)
    starting = asyncio.ensure_future(init(rig))
    for number in range(3):
        await idle()
        assert rig.metadata.transaction().producer_epoch > predecessor[2], "the predecessor is fenced at once"
        assert not starting.done()
        await report(rig, number)
    await starting


async def test_a_new_producer_is_told_which_partitions_it_waits_for(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await with_missing_markers(rig)
    await report(rig, 1)
    monkeypatch.setattr(transactions, "MARKER_WAIT_SECONDS", 0.01)
    with pytest.raises(errors.TransactionNotReady, match="orders-0, orders-2;"):
        await init(rig)


async def test_a_new_producer_can_wait_for_one_topic_only(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    name, _, epoch = await with_missing_markers(rig)
    monkeypatch.setattr(transactions, "MARKER_WAIT_SECONDS", 0.01)
    assert (await rig.start(t.InitTransactionsRequest(name, awaited_topic="other"))).producer_epoch > epoch
    with pytest.raises(errors.TransactionNotReady, match="orders-0"):
        await rig.start(t.InitTransactionsRequest(name, awaited_topic="orders"))


async def test_a_new_epoch_for_the_same_producer_does_not_wait(rig: Any) -> None:
    name, producer_id, epoch = await with_missing_markers(rig)
    assert (await rig.start(t.InitTransactionsRequest(name, 60_000, producer_id, epoch))).producer_epoch == epoch + 1


async def test_adding_partitions_waits_for_their_reports_only(rig: Any) -> None:
    producer = await with_missing_markers(rig)
    adding = rig.start(add(rig, producer, 0, 1))
    await report(rig, 0)
    await idle()
    assert rig.metadata.transaction().partitions == set(rig.metadata.keys[:2])
    assert not adding.done()
    await report(rig, 1)
    await adding
    assert list(rig.metadata.transaction().unmarked) == rig.metadata.keys[2:]


@pytest.mark.parametrize("stopping", [False, True])
async def test_the_wait_for_a_report_ends(rig: Any, monkeypatch: pytest.MonkeyPatch, stopping: bool) -> None:
    if not stopping:
        monkeypatch.setattr(transactions, "MARKER_WAIT_SECONDS", 0.01)
    adding = rig.start(add(rig, await with_missing_markers(rig), 0))
    if stopping:
        await idle()
        rig.stop_requests()
    with pytest.raises(errors.TransactionNotReady) as raised:
        await adding
    assert raised.value.details == {"unmarked": 1}


# -- offsets (T6) -------------------------------------------------------------------------------------------------


async def test_each_offset_has_its_own_result(rig: Any) -> None:
    producer = await init(rig)
    offsets = [
        NamedOffset(topic="missing"),
        NamedOffset(topic="orders", partition=0, offset=5),
        NamedOffset(topic="orders", partition=1, metadata=b"m" * (MAX_OFFSET_METADATA + 1)),
    ]
    response = await rig.start(t.TransactionOffsetsRequest(*producer, b"g", offsets, version_2=True))
    assert [p.error for p in response.partitions] == [
        errors.UnknownPartition.code, 0, errors.OffsetMetadataTooLarge.code,
    ]  # fmt: skip
    await init(rig)
    with pytest.raises(errors.FencedProducer):
        await rig.start(t.TransactionOffsetsRequest(*producer, b"g", offsets[:1], version_2=True))


async def test_offsets_that_need_several_commands_are_all_added(rig: Any) -> None:
    rig.metadata.create("wide", 70)
    producer = await init(rig)
    await rig.start(t.AddGroupToTransactionRequest(*producer, b"g"))
    offsets = [NamedOffset(topic="wide", partition=n, offset=1, metadata=b"m" * MAX_OFFSET_METADATA) for n in range(70)]
    before = len(rig.commands)
    response = await rig.start(t.TransactionOffsetsRequest(*producer, b"g", offsets))
    assert [p.error for p in response.partitions] == [0] * 70
    assert (len(rig.commands), len(rig.metadata.transaction().offsets)) == (before + 2, 70)


@pytest.mark.parametrize("named", [False, True])
async def test_a_kafka_client_can_require_stable_offsets(rig: Any, named: bool) -> None:
    producer = await init(rig)
    await hold_offset(rig, producer, 0, 5)
    await rig.start(end(producer))
    await hold_offset(rig, producer, 1, 7)

    async def read(require_stable: bool) -> list[tuple[int, int]]:
        partitions = [NamedOffset(topic="orders", partition=n) for n in (0, 1)] if named else None
        response = await rig.start(KafkaOffsetsRequest(b"g", partitions, require_stable))
        return [(p.offset, p.error) for p in response.partitions]

    assert await read(True) == [(5, 0), (-1, errors.UnstableOffset.code)]
    assert await read(False) == [(5, 0), (-1, 0)][: 1 + named]
    await rig.start(end(producer))
    assert await read(True) == [(5, 0), (7, 0)]


@pytest.mark.parametrize(("commit", "offset"), [(True, 5), (False, -1)])
async def test_a_native_read_waits_for_the_decision(rig: Any, commit: bool, offset: int) -> None:
    producer = await init(rig)
    await hold_offset(rig, producer, 0, 5)
    reading = rig.start(o.OffsetFetchRequest(b"g", refs(rig, 1, 0)))
    await idle()
    assert not reading.done()
    await rig.start(end(producer, commit))
    assert [(p.partition, p.offset) for p in (await reading).partitions] == [(1, -1), (0, offset)]


async def test_a_native_read_is_told_to_retry_before_its_timeout(rig: Any) -> None:
    await hold_offset(rig, await init(rig), 0, 5)
    with pytest.raises(errors.NotReady, match="an open transaction holds") as raised:
        await rig.start(o.OffsetFetchRequest(b"g", refs(rig, 0), timeout_ms=20))
    assert raised.value.retriable
    assert (await rig.start(o.OffsetFetchRequest(b"g", refs(rig, 1)))).partitions[0].offset == -1
    assert (await rig.start(o.OffsetFetchRequest(b"g"))).partitions == []


async def test_overlapping_transactions_do_not_starve_a_native_read(rig: Any) -> None:
    first, second = await init(rig, b"first"), await init(rig, b"second")
    await hold_offset(rig, first, 0, 5)
    reading = rig.start(o.OffsetFetchRequest(b"g", refs(rig, 0, 1)))
    await idle()
    await hold_offset(rig, second, 1, 7)
    await rig.start(end(first))
    assert [p.offset for p in (await reading).partitions] == [5, -1]


# -- administration -----------------------------------------------------------------------------------------------


async def test_describing_ids(rig: Any) -> None:
    producer = await init(rig)
    await rig.start(add(rig, producer, 2, 0))
    await hold_offset(rig, producer, 1, 5)
    known, unknown = (await rig.start(t.DescribeTransactionsRequest([b"t", b"missing"]))).transactions
    assert known == t.TransactionInfo(
        transactional_id=b"t", state="open", producer_id=producer[1], producer_epoch=0, timeout_ms=60_000,
        started_ms=5_000, partitions=[("orders", 0), ("orders", 2)], groups=[b"g"],
        coordinator=rig.metadata.image.groups.partition_of(b"t").coordinator, age_ms=0,
    )  # fmt: skip
    assert (unknown.transactional_id, unknown.error) == (b"missing", errors.UnknownTransactionalId.code)
    await rig.start(end(producer))
    await report(rig, 0)
    (info,) = (await rig.start(t.DescribeTransactionsRequest(active_only=True))).transactions
    assert (info.state, info.started_ms, info.partitions, info.groups) == ("committing", -1, [("orders", 2)], [])


async def test_a_description_follows_a_barrier(rig: Any) -> None:
    async def catch_up() -> int:
        return int(rig.metadata.init(b"elsewhere")[1])

    rig.barrier, rig.context.consensus_until = catch_up, lambda deadline: rig
    (info,) = (await rig.start(t.DescribeTransactionsRequest())).transactions
    assert info.transactional_id == b"elsewhere"


@pytest.mark.parametrize(("limit", "value"), [("MAX_TRANSACTIONAL_IDS_PER_REQUEST", 2), ("PAGE_BYTES", 300)])
async def test_a_listing_has_pages(rig: Any, monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(admin, limit, value)
    for name in (b"d", b"a", b"c", b"b"):
        rig.metadata.init(name)
    pages = [await rig.start(t.DescribeTransactionsRequest(after=after)) for after in (b"", b"b")]
    assert [([info.transactional_id for info in page.transactions], page.more) for page in pages] == [
        ([b"a", b"b"], True),
        ([b"c", b"d"], False),
    ]
    assert (await rig.start(t.DescribeTransactionsRequest(active_only=True))).transactions == []


async def test_named_ids_beyond_the_size_limit_get_an_error(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin, "PAGE_BYTES", 100)
    await init(rig)
    response = await rig.start(t.DescribeTransactionsRequest([b"t", b"t"]))
    assert [info.error for info in response.transactions] == [0, errors.InvalidRequest.code]


async def test_descriptions_hide_what_the_user_may_not_describe(rig: Any) -> None:
    secret = rig.metadata.create("secret").topic_id
    producer = await init(rig, b"mine")
    await hold_offset(rig, producer, 0, 5)
    rig.metadata.ok(AddToTransaction(*producer, [(secret, 0), rig.metadata.keys[0]]))
    await init(rig, b"theirs")
    enforce(
        rig,
        Acl("User:ann", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "mine"),
        Acl("User:ann", Operation.WRITE, ResourceKind.TOPIC, "orders"),
    )
    ann = Peer(principal="User:ann")
    (info,) = (await rig.start(t.DescribeTransactionsRequest(), ann)).transactions
    assert (info.transactional_id, info.partitions, info.groups) == (b"mine", [("orders", 0)], [])
    response = await rig.start(t.DescribeTransactionsRequest([b"theirs", b"mine", b"missing"]), ann)
    assert [info.error for info in response.transactions] == [errors.NotAuthorized.code, 0, errors.NotAuthorized.code]


async def test_an_operator_abort_fences_the_producer_and_is_audited(rig: Any) -> None:
    producer = await init(rig)
    await rig.start(add(rig, producer, 0))
    await rig.start(t.AbortTransactionRequest(b"t"), Peer(principal="User:ann"))
    with pytest.raises(errors.FencedProducer) as raised:
        await rig.start(end(producer))
    assert raised.value.details["cause"] == "operator"
    with pytest.raises(errors.InvalidTransactionState):
        await rig.start(t.AbortTransactionRequest(b"t"))
    assert [(e.event, e.who, e.about, bool(e.outcome)) for e in rig.audited] == [
        (CHANGE, "User:ann", "abort transaction t", False),
        (CHANGE, ANONYMOUS, "abort transaction t", True),
    ]


async def test_a_fenced_producer_cannot_start_again(new_rig: Any) -> None:
    _, producer_id, epoch = await init(new_rig)
    await init(new_rig)
    with pytest.raises(errors.FencedProducer):
        await new_rig.start(t.InitTransactionsRequest(b"t", producer_id=producer_id, producer_epoch=epoch))
