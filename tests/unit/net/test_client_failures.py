"""Which clients count as failing, and who is named when connections run out."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flyq.broker.services.admin.client_report import describe_failures
from flyq.health.client_problems import MAX_LISTED_CLIENTS, client_notices
from flyq.kafka.apis import APIS as KAFKA_APIS
from flyq.kafka.errors import Code
from flyq.model.errors import UnknownApi, error_table
from flyq.model.messages.clients import ClientFailure, ClientProblemsResponse, FailingClient
from flyq.model.request import Peer
from flyq.net import client_failures
from flyq.net.client_table import ClientTable
from flyq.protocol.apis import APIS

PEER = Peer(remote="10.0.0.1:5", client_id="shop", principal="User:shop")


def failed_at(times, operation="produce", error="NotAuthorized", protocol="kafka"):
    table = ClientTable()
    client = table.join(PEER, protocol, 0)
    for now in times:
        table.tick(now)
        client.failed(operation, error, "t")
        client.failed("fetch", "NotLeader")
    return table, client


def causes(table, now):
    table.tick(now)
    return [it.cause for item in table.shared.with_failures.items() for it in describe_failures(*item, str, now)]


@pytest.mark.parametrize(
    ("times", "now", "is_failing"),
    [
        (range(30), 30, False),
        (range(31), 30, True),
        (range(31), 91, False),
        ([0] * 50 + [40] * 50, 40, False),
        ([0, 300, 600], 899, True),
        ([0, 300, 600], 1201, False),
        ([0, 601, 1202], 1202, False),
    ],
)
def test_errors_must_repeat_and_be_recent(times, now, is_failing):
    assert causes(failed_at(times)[0], now) == ["permission"] * is_failing


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        ("heartbeat", "RebalanceInProgress"),
        ("metadata", "UNKNOWN_TOPIC_OR_PARTITION"),
        ("add_partitions_to_txn", "CONCURRENT_TRANSACTIONS"),
        ("create_topics", "TOPIC_ALREADY_EXISTS"),
        ("describe_configs", "TOPIC_AUTHORIZATION_FAILED"),
        ("connection", "AuthenticationFailed"),
    ],
)
def test_the_errors_of_healthy_clients_never_count(operation, error):
    assert not causes(failed_at(range(100), operation, error)[0], 100)


@pytest.mark.parametrize("then", ["nothing", "leaves", "reconnects", "writes"])
def test_a_producer_that_was_fenced_once(then):
    table, client = failed_at([1], "end_txn", "PRODUCER_FENCED")
    assert not causes(table, 30)
    if then == "leaves":
        table.leave(client, 30)
    elif then == "reconnects":
        table.join(PEER, "kafka", 30)
    elif then == "writes":
        client.count(client.writes, 1, "", 1, 1)
    assert causes(table, 100) == ["fenced"] * (then == "nothing")
    table.tick(700)
    assert not table.shared.with_failures


@pytest.mark.parametrize(("library", "expected"), [("librdkafka", ["fenced"]), ("apache-kafka-java", [])])
def test_a_write_that_was_fenced_once(library, expected):
    table = ClientTable()
    table.join(Peer(library=library), "kafka", 0).failed("produce", "INVALID_PRODUCER_EPOCH")
    assert causes(table, 100) == expected


def test_a_fenced_flyq_client_may_be_a_standby():
    assert not causes(failed_at([1], "end_transaction", "FencedProducer", "flyq")[0], 100)


def test_the_tables_name_existing_operations_and_errors():
    operations = {api.name for api in (*APIS.values(), *KAFKA_APIS.values())} | {"POST /v1/topics/{name}/records"}
    assert operations >= client_failures._ESSENTIAL_OPERATIONS | client_failures._LOGINS
    assert set(client_failures._CAUSES) <= {*Code.__members__, *(it.__name__ for it in error_table().values())}


def test_notices_are_merged_and_bounded():
    def client(name, cause):
        return FailingClient("User:a", name, "h", "kafka", cause, 1000, ClientFailure("E", "produce"))

    many = ClientProblemsResponse([client(str(number), "login") for number in range(20)], 500)
    notices = client_notices({1: many, 2: many, 3: ClientProblemsResponse([client("x", "new")], 1), 4: UnknownApi()})
    subjects = [it.finding.what for it in notices]
    assert len(set(subjects)) == len(subjects) == MAX_LISTED_CLIENTS + 1
    assert "client x" in subjects and "480 more" in notices[-1].finding.seen


def test_connection_warnings_are_rare_and_outlast_the_leak(caplog):
    table = ClientTable()
    watch, connections = table.connection_watch, [object() for _ in range(40)]
    watch.limit.limit = 10
    for now, connection in enumerate(connections):
        peer = {"peername": ("10.0.0.9" if now else "10.0.0.1", now)}
        watch.limit.admit(connection, SimpleNamespace(get_extra_info=peer.get))
        table.tick(now)
        assert bool(watch.notice(now)) == (now >= 7)
    for connection in connections:
        watch.limit.release(connection)
    table.tick(70)
    near, first, others = caplog.messages
    assert near.startswith("8 of 10") and first.startswith("refused 1 ") and others.startswith("refused 29 ")
    assert all("10.0.0.9 with 9" in text for text in (first, others, watch.notice(70)))
    assert not watch.notice(640) and not watch.limit.hosts
