"""Transactions of Kafka clients. `tests/kafka_compat` compares the error codes of single requests with Kafka's."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from msgspec.structs import replace

import flyq
from flyq.app.broker import Broker
from flyq.broker.services.coordination.transactions import TransactionHandlers
from flyq.broker.transactions.timeouts import TransactionTimeouts
from flyq.kafka.broker import KafkaBroker
from flyq.kafka.codec import Message
from flyq.kafka.tables import transaction_admin as a
from flyq.kafka.tables import transactions as t
from flyq.kafka.tables.group_offsets import TopicQuery
from flyq.kafka.tables.groups import FindCoordinatorRequest
from flyq.kafka.tables.handshake import ApiVersionsRequest
from flyq.model.errors import OutcomeUnknown
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.security import Acl, Operation, ResourceKind
from tests.kafka_compat.results import load_recording
from tests.kafka_compat.scenarios import SCENARIOS, run_scenario
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.listener import KafkaCluster, RawClient, kafka_broker, raw_client
from tests.support.kafka.requests import batch, produce_request, produced
from tests.support.kafka.transaction_requests import add, init, retried
from tests.support.kafka.transactions import CLIENTS, Confluent, create_topic

PASSWORD = "a long password"


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with kafka_broker(tmp_path) as broker:
        await create_topic(broker.kafka_address, "t")
        yield broker


@pytest.fixture
async def raw(broker: Broker) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        yield raw


def write_request(producer: tuple[int, int], sequence: int) -> Message:
    records = batch(b"%d" % sequence, producer=(*producer, sequence), transactional=True)
    return produce_request(records, transactional_id="t")


async def write(raw: RawClient, producer: tuple[int, int], *sequences: int, version: int = 12) -> list[int]:
    """Send the batches without waiting in between, and return their error codes."""
    for sequence in sequences:
        raw.send(write_request(producer, sequence), version)
    return [produced(await raw.receive())[0] for _ in sequences]


async def deliver(raw: RawClient, producer: tuple[int, int], *sequences: int, version: int = 12) -> None:
    async with asyncio.timeout(TIMEOUT):
        while any(codes := await write(raw, producer, *sequences, version=version)):
            assert set(codes) <= {0, 19}


async def committed_values(address: str, end: int) -> list[bytes]:
    async with asyncio.timeout(TIMEOUT):
        return (await Confluent(address, "t").read("read_committed", end))[0]


@pytest.mark.slow
@pytest.mark.parametrize("client", CLIENTS)
async def test_commit_abort_offsets_and_fencing_match_kafka(broker: Broker, client: str) -> None:
    """In another process, because kafka-python leaks sockets."""
    scenario = f"{client}-transactions"
    assert await run_scenario(SCENARIOS[scenario](), "FlyQ", broker.kafka_address) == load_recording(scenario)


@pytest.mark.slow
async def test_a_timeout_releases_readers_and_fails_the_commit(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    client = Confluent(broker.kafka_address, "t")
    await client.start()
    await client.write(b"abandoned", 5)
    due, hours = TransactionTimeouts.due, itertools.count(3600, 3600)
    monkeypatch.setattr(
        TransactionTimeouts, "due", lambda self, image, now, ms: due(self, image, now + next(hours), ms)
    )
    async with asyncio.timeout(TIMEOUT):
        assert await client.read("read_committed", 2) == ([], confluent_kafka.OFFSET_INVALID)
    with pytest.raises(confluent_kafka.KafkaException, match="FENCED"):
        await client.end(True)


@pytest.mark.slow
async def test_a_kip_890_commit_after_the_timeout_is_fenced(
    broker: Broker, raw: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer = await init(raw)
    await deliver(raw, producer, 0)
    due, hours = TransactionTimeouts.due, itertools.count(3600, 3600)
    monkeypatch.setattr(
        TransactionTimeouts, "due", lambda self, image, now, ms: due(self, image, now + next(hours), ms)
    )
    assert await committed_values(broker.kafka_address, 2) == []
    assert (await raw.call(t.EndTxnRequest("t", *producer, True), 5)).error_code == 90
    aborted = await raw.call(t.EndTxnRequest("t", *producer, False), 5)
    assert (aborted.error_code, aborted.producer_epoch) == (0, producer[1] + 1)


@pytest.mark.slow
async def test_a_transactional_id_that_is_too_long_fails_with_its_cause(broker: Broker, raw: RawClient) -> None:
    name, cause = "x" * 1025, "must have 1 to 1024 bytes, not 1025"
    found = await raw.call(FindCoordinatorRequest(key=name, key_type=1), 3)
    assert found.error_code == 42 and cause in found.error_message
    settings = {"bootstrap.servers": broker.kafka_address, "transactional.id": name, "log_level": 0}
    with pytest.raises(confluent_kafka.KafkaException, match=cause):
        await asyncio.to_thread(lambda: confluent_kafka.Producer(settings).init_transactions(TIMEOUT))


@pytest.mark.slow
@pytest.mark.parametrize(("software", "version"), [("librdkafka", 1), ("other", 2)])
async def test_an_abandoned_retry_of_offsets_does_not_join_the_next_transaction(
    broker: Broker, raw: RawClient, software: str, version: int
) -> None:
    await raw.call(ApiVersionsRequest(software, "1"))
    producer = await init(raw)
    topics = [t.TxnCommitTopic("t", [t.TxnCommitPartition(0, 14)])]
    offsets = t.TxnOffsetCommitRequest("t", "g", *producer, topics=topics)
    assert not (await raw.call(t.AddOffsetsToTxnRequest("t", *producer, "g"), version)).error_code
    async with raw_client(broker.kafka_address) as first:
        assert not (await first.call(offsets, version)).topics[0].partitions[0].error_code
    async with raw_client(broker.kafka_address) as retry:
        await retry.call(ApiVersionsRequest(software, "1"))
        assert not (await raw.call(t.EndTxnRequest("t", *producer, False), version)).error_code
        await add(raw, producer)
        assert (await retry.call(offsets, version)).topics[0].partitions[0].error_code == 14


@pytest.mark.slow
@pytest.mark.parametrize("version", [3, 5], ids=["original", "KIP-890"])
async def test_another_process_commits_after_a_restart(broker: Broker, raw: RawClient, version: int) -> None:
    """Flink saves the producer id and epoch in a checkpoint, and repeats the commit after each recovery."""
    producer = await init(raw)
    if version < 5:
        await add(raw, producer)
    await deliver(raw, producer, 0, 1, version=12 if version == 5 else 11)
    for _ in range(2):
        await broker.stop()
        await broker.start()
        async with raw_client(broker.kafka_address) as other:
            assert (await retried(other, t.EndTxnRequest("t", *producer, True), version)).error_code == 0
    assert await committed_values(broker.kafka_address, 3) == [b"0", b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("applied", [False, True])
async def test_the_broker_repeats_an_unconfirmed_commit_for_clients_that_do_not(
    broker: Broker, raw: RawClient, monkeypatch: pytest.MonkeyPatch, applied: bool
) -> None:
    producer = await init(raw)
    await add(raw, producer)
    await deliver(raw, producer, 0, version=11)
    apply = TransactionHandlers.apply

    async def fail_once(self: TransactionHandlers, operation: Any) -> None:
        monkeypatch.setattr(TransactionHandlers, "apply", apply)
        if applied:
            await apply(self, operation)
        raise OutcomeUnknown("the controller has changed")

    monkeypatch.setattr(TransactionHandlers, "apply", fail_once)
    assert (await raw.call(t.EndTxnRequest("t", *producer, True), 1)).error_code == 0
    assert await committed_values(broker.kafka_address, 2) == [b"0"]


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 3])
async def test_a_delayed_request_does_not_end_the_next_transaction(
    broker: Broker, raw: RawClient, version: int
) -> None:
    producer = await init(raw)
    await add(raw, producer)
    async with raw_client(broker.kafka_address) as abandoned:
        await abandoned.call(ApiVersionsRequest())
        commit = t.EndTxnRequest("t", *producer, True)
        assert (await raw.call(commit, 3)).error_code == 0
        await add(raw, producer)
        await deliver(raw, producer, 0, version=11)
        assert (await abandoned.call(commit, version)).error_code == 14
    assert (await raw.call(replace(commit, committed=False), 3)).error_code == 0
    assert await committed_values(broker.kafka_address, 3) == []


async def test_five_requests_in_flight_keep_their_order_in_every_epoch(broker: Broker, raw: RawClient) -> None:
    producer = await init(raw)
    for commit in (True, False, True):
        await deliver(raw, producer, *range(5))
        ended = await raw.call(t.EndTxnRequest("t", *producer, commit))
        assert (ended.error_code, ended.producer_epoch) == (0, producer[1] + 1)
        producer = ended.producer_id, ended.producer_epoch
    assert await committed_values(broker.kafka_address, 18) == [b"0", b"1", b"2", b"3", b"4"] * 2


async def test_only_the_original_protocol_resumes_a_sequence(raw: RawClient) -> None:
    """Its sequence spans transactions, so it can outlive the partition's state (P6)."""
    producer = await init(raw)
    await add(raw, producer)
    assert [await write(raw, producer, 7, 8) for _ in range(2)] == [[19, 19], [45, 19]]
    assert await write(raw, producer, 7, 8, version=11) == [0, 0]


async def test_write_txn_markers_only_aborts_the_named_transaction(broker: Broker, raw: RawClient) -> None:
    producer = await init(raw)
    await deliver(raw, producer, 0)
    abort = a.Marker(*producer, False, [TopicQuery("t", [0])])
    changes = {"transaction_result": True, "producer_id": 99, "producer_epoch": 9, "topics": [TopicQuery("t", [1])]}
    markers = [*(replace(abort, **{name: value}) for name, value in changes.items()), abort]
    results = (await raw.call(a.WriteTxnMarkersRequest(markers))).markers
    assert [result.topics[0].partitions[0].error_code for result in results] == [42, 49, 47, 48, 0]
    assert (await raw.call(t.EndTxnRequest("t", *producer, True))).error_code == 90
    assert await committed_values(broker.kafka_address, 2) == []


@pytest.mark.interpreted
async def test_an_isolated_broker_sends_the_producer_elsewhere(raw: RawClient, monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object) -> None:
        raise OutcomeUnknown

    commit = t.EndTxnRequest("t", *await init(raw), True)
    monkeypatch.setattr("flyq.kafka.session.Call.execute", unknown)
    assert (await raw.call(commit)).error_code == 14
    monkeypatch.setattr(KafkaBroker, "is_isolated", lambda _: True)
    assert (await raw.call(commit)).error_code == 16


async def test_the_newer_protocols_are_finalized(raw: RawClient) -> None:
    response = await raw.call(ApiVersionsRequest())
    expected = {"flyq.feature.level": HIGHEST_LEVEL, "group.version": 1, "share.version": 2, "transaction.version": 2}
    assert {feature.name: feature.max_version_level for feature in response.finalized_features} == expected
    assert {feature.name: feature.max_version for feature in response.supported_features} == expected


@pytest.mark.slow
async def test_a_client_needs_an_acl_on_its_transactional_id(broker: Broker) -> None:
    async with flyq.connect(broker.address) as client:
        for user in ("admin", "ann"):
            await client.admin.create_user(user, PASSWORD)
        await client.admin.alter_acls([
            Acl("User:admin", Operation.ALL, ResourceKind.ALL, "*"),
            Acl("User:ann", Operation.WRITE, ResourceKind.TOPIC, "t"),
            Acl("User:ann", Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, "ann-", prefix=True),
        ])  # fmt: skip
    async with flyq.connect(broker.address, user="admin", password=PASSWORD) as client:
        await client.admin.enforce_acls(True)
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "ann"}
    settings = {"bootstrap.servers": broker.kafka_address, "sasl.password": PASSWORD, "log_level": 0, **login}

    def commit(name: str) -> None:
        producer = confluent_kafka.Producer(settings | {"transactional.id": name})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.produce("t", b"v")
        producer.commit_transaction(TIMEOUT)

    await asyncio.to_thread(commit, "ann-1")
    with pytest.raises(confluent_kafka.KafkaException, match="TRANSACTIONAL_ID_AUTHORIZATION_FAILED"):
        await asyncio.to_thread(commit, "bob-1")


@pytest.mark.slow
async def test_an_open_transaction_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    async with KafkaCluster(tmp_path) as cluster:
        await (await cluster.client()).admin.create_topics(["t"])
        await cluster.in_sync()
        client, listed = Confluent(cluster.kafka_bootstrap, "t"), []
        await client.start()
        await client.write(b"aborted", 1)
        await client.end(False)
        await client.write(b"committed", 2)
        for node in cluster.nodes.values():
            async with raw_client(cluster.kafka_address(node)) as raw:
                listed += (await retried(raw, a.ListTransactionsRequest())).transaction_states
        assert {(one.transactional_id, one.transaction_state) for one in listed} == {("t", "Ongoing")}
        await (await cluster.leader("t")).kill()
        await client.end(True)
        async with asyncio.timeout(TIMEOUT):
            assert await client.read("read_committed", 4) == ([b"committed"], 2)
