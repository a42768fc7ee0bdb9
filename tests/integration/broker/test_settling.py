"""Settling dead letters with Python and HTTP: edits, receipts, limits, and pages of letters."""

import datetime
import io
import json
from random import Random

import aiohttp
import fastavro
import pytest

import flyq
from flyq import TopicPartition
from flyq.broker.services.dead_letters import reading
from flyq.client.cluster.cluster import Cluster
from flyq.errors import ConnectionLost, InternalTopic, InvalidRequest, RejectedByValidator, UnknownApi
from flyq.gateway.rest import dead_letters as rest
from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.metadata.controller import operator_actions
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, skips_replay
from flyq.model.names import RECEIPTS_TOPIC
from flyq.protocol import apis
from tests.support.clusters.dashboard import register
from tests.support.dead_letters import letter_headers, stored, waiting_ids
from tests.support.kafka.listener import kafka_broker, raw_client

pytestmark = pytest.mark.slow

FIELDS = [
    {"name": "id", "type": "long"},
    {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    {"name": "price", "type": "int"},
]
LARGE_ID = 2**62 + 1


@pytest.fixture
async def broker(tmp_path):
    async with kafka_broker(tmp_path) as broker:
        yield broker


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.address) as client:
        await client.admin.create_topics({"orders": {"num_partitions": 3}, "dead": {"num_partitions": 2}})
        await client.admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 0})
        yield client


async def write(client, *values, headers=(), key=b"k"):
    async with client.producer() as producer:
        for offset, value in enumerate(values):
            await producer.send("dead", value, key=key, headers=[*headers, *letter_headers(offset)], partition=0)


async def http(broker, path, body=None):
    url, data = f"http://{broker.address}/v1/{path}", body if isinstance(body, str | None) else json.dumps(body)
    method, headers = "GET" if body is None else "POST", {"Content-Type": "application/json"}
    async with aiohttp.request(method, url, data=data, headers=headers) as response:
        return response.status, await response.json()


async def test_a_repeated_request_returns_the_first_receipt(broker, client):
    await write(client, b"secret 0", b"secret 1", b"secret 2")
    request = {"action": "replay", "ids": ["0:1", "0:2", "0:9", "7:0"], "groups": "failed", "reason": "ticket 812"}
    _, preview = await http(broker, "dead-letters/dead/settle", request | {"dry_run": True})
    assert (preview["settled"], preview["failed_groups"]) == (["0:1", "0:2"], {"billing": 2})
    assert not await stored(client, "orders") and not await client.admin.dead_letter_history("dead")

    (_, first), (_, second) = [await http(broker, "dead-letters/dead/settle", request) for _ in range(2)]
    assert (first["settled"], first["missing"]) == (["0:1", "0:2"], ["0:9", "7:0"])
    assert (second["settled"], second["already_settled"]) == ([], ["0:1", "0:2"])
    [receipt] = first["receipts"]
    assert second["receipts"] == [receipt] and receipt["reason"] == "ticket 812"
    assert receipt["records"] == [{"topic": "orders", "partition": 2, "offset": 0, "ids": ["0:1", "0:2"]}]
    assert [record.value for record in await stored(client, "orders")] == [b"secret 1", b"secret 2"]

    await client.admin.discard_dead_letters("dead", ["0:0"])
    _, page = await http(broker, "dead-letters/dead/history?limit=1")
    _, older = await http(broker, f"dead-letters/dead/history?before={page['next_page']}")
    assert (page["receipts"][0]["action"], older) == ("discard", {"receipts": [receipt], "next_page": None})
    assert not await client.admin.dead_letter_history("orders")
    assert not any(b"secret" in record.value for record in await stored(client, RECEIPTS_TOPIC))
    async with client.producer() as producer:
        with pytest.raises(InternalTopic):
            await producer.send_and_wait(RECEIPTS_TOPIC, b"{}")


async def test_bad_requests_change_nothing(broker, client):
    await write(client, b"0", b"1")
    await client.admin.discard_dead_letters("dead", ["0:1"])
    await client.admin.reset_group_offsets("shipping", {TopicPartition("orders", 0): 0})
    replay = {"action": "replay", "ids": ["0:0"]}
    for body, text in [
        ("{", "not a valid request"),
        (replay, "shipping (1 record)"),
        (replay | {"dryrun": True}, "unknown field `dryrun`"),
        (replay | {"ids": []}, "length >= 1"),
        (replay | {"ids": ["0:0", "all"]}, "PARTITION:OFFSET"),
        (replay | {"ids": ["0:0", "0:1"], "value": "x"}, "exactly one letter"),
        (replay | {"value": None}, "cannot be null"),
        (replay | {"action": "discard", "value": "x"}, "only for a replay"),
        (replay | {"action": "discard", "to": "orders"}, "neither"),
        (replay | {"to": "dead"}, "itself"),
        (replay | {"groups": "all", "reason": "a\nb"}, "one line"),
    ]:
        status, found = await http(broker, "dead-letters/dead/settle", body)
        assert status == 400 and text in found["error"]["message"], body
    assert (await http(broker, "dead-letters/dead/settle?dry_run=1", replay | {"groups": "all"}))[0] == 400
    assert (await client.admin.replay_dead_letters("dead", ["0:0"], to=RECEIPTS_TOPIC)).refused
    assert (await waiting_ids(client, "dead"), await stored(client, "orders")) == (["0:0"], [])


async def test_an_edit_has_the_letters_own_schema_and_keeps_the_rest(broker, client):
    schema_id = await register(broker.address, "orders-value", FIELDS)
    await register(broker.address, "orders-value", [*FIELDS, {"name": "note", "type": "string", "default": ""}])

    def encoded(price):
        at, payload = datetime.datetime(2026, 1, 2, 3, 4, 5, 6000, datetime.UTC), io.BytesIO()
        schema = {"type": "record", "name": "Order", "fields": FIELDS}
        fastavro.schemaless_writer(payload, schema, {"id": LARGE_ID, "at": at, "price": price})
        return b"\0" + schema_id.to_bytes(4) + payload.getvalue()

    own = [("twice", b"1"), ("twice", b"2"), ("null", None)]
    await write(client, encoded(-1), b"\0\0\0\1\0unknown", encoded(-1)[:8], headers=own, key=b"\xbe\xef")
    _, page = await http(broker, "topics/dead/records?partition=0&limit=1")
    shown = page["records"][0]["decoded"]["value"]["json"]
    for letter, text, message in (("0:0", shown.replace(":-1", ':"x"'), "price"), ("0:1", shown, "registry")):
        with pytest.raises(InvalidRequest, match=message):
            await client.admin.replay_dead_letters("dead", [letter], value=text.encode())
    with pytest.raises(InvalidRequest, match="cannot be edited"):
        await client.admin.replay_dead_letters("dead", ["0:2"], value=shown.encode())

    body = f'{{"action": "replay", "ids": ["0:0"], "groups": "failed", "value": {shown.replace(":-1", ":7")}}}'
    assert (await http(broker, "dead-letters/dead/settle", body))[1]["receipts"][0]["action"] == "edit"
    [record] = await stored(client, "orders")
    assert (record.partition, record.key, record.value) == (2, b"\xbe\xef", encoded(7))
    assert list(record.headers[:4]) == [*own, ("flyq-edited-by", b"anonymous")]
    fields = record.headers, "orders", record.timestamp, record.key, record.value
    assert (skips_replay(b"billing", *fields), skips_replay(b"shipping", *fields)) == (False, True)
    assert await waiting_ids(client, "dead") == ["0:1", "0:2"]


async def test_an_edit_that_a_validator_refuses_leaves_the_letter_waiting(client):
    await client.admin.alter_topics({"orders": {"set": {"validators": "schema"}}})
    await write(client, b"{}")
    with pytest.raises(RejectedByValidator, match="at 0:0"):
        await client.admin.replay_dead_letters("dead", ["0:0"], value=b"[]")
    assert (await waiting_ids(client, "dead"), await client.admin.dead_letter_history("dead")) == (["0:0"], [])
    await client.admin.alter_topics({"orders": {"remove": ["validators"]}})
    await client.admin.replay_dead_letters("dead", ["0:0"], value=b"[]")
    assert [record.value for record in await stored(client, "orders")] == [b"[]"]


async def test_empty_null_and_large_fields_are_replayed_exactly(client, monkeypatch):
    monkeypatch.setattr(reading, "KEPT_BYTES", 1000)
    large, values = {"set": {"max.message.bytes": 4 << 20}}, [b"", None, bytes(range(256)) * 5000, b"last"]
    await client.admin.alter_topics({"dead": large})
    async with client.producer() as producer:
        for offset, value in enumerate(values):
            await producer.send("dead", value, key=value and b"k", headers=letter_headers(offset), partition=0)
    await client.admin.replay_dead_letters("dead", await waiting_ids(client, "dead"))
    assert [(it.key, it.value) for it in await stored(client, "orders")] == [(it and b"k", it) for it in values]


async def test_letters_that_are_newer_than_the_stored_bitmap_stay_waiting(client):
    """After a data loss, they have the offsets of settled letters. They are large, so that a fetch could skip them."""
    async with client.producer() as producer:
        for offset, timestamp in enumerate([5, 5, 5, 9, 9, 9]):
            headers = letter_headers(offset)
            await producer.send_and_wait(
                "dead", Random(0).randbytes(600_000), headers=headers, partition=0, timestamp=timestamp
            )
    tp, state = TopicPartition("dead", 0), Settled(0, bytes([0b011110]), 5)
    async with client.consumer(partitions=[tp], group_id=DEAD_LETTER_GROUP, enable_auto_commit=False) as consumer:
        await consumer.commit({tp: flyq.OffsetAndMetadata(0, state.metadata().decode())})
    await client.admin.discard_dead_letters("dead", ["0:5"])
    assert await waiting_ids(client, "dead") == ["0:0", "0:3", "0:4"]


async def test_a_lost_response_is_asked_for_again(client, monkeypatch):
    await write(client, b"0")
    request, lost = Cluster.request, []

    async def lose_one(self, connection, api, *arguments, **options):
        reply = await request(self, connection, api, *arguments, **options)
        if api is apis.SETTLE_DEAD_LETTERS and not lost:
            lost.append(reply[0])
            raise ConnectionLost("the connection was reset")
        return reply

    monkeypatch.setattr(Cluster, "request", lose_one)
    result = await client.admin.replay_dead_letters("dead", ["0:0"])
    assert (result.already_settled, result.receipts) == (["0:0"], lost[0].receipts)
    assert len(await stored(client, "orders")) == 1


async def test_a_backup_keeps_the_state_and_the_history(client, tmp_path):
    await write(client, b"0", b"1")
    receipts = (await client.admin.discard_dead_letters("dead", ["0:1"], reason="test order")).receipts
    await client.admin.create_backup(str(tmp_path / "backup"))
    async with kafka_broker(tmp_path / "new") as broker, flyq.connect(broker.address) as restored:
        await restored.admin.restore_backup(str(tmp_path / "backup"))
        result = await restored.admin.replay_dead_letters("dead", ["0:0", "0:1"])
        assert (result.settled, result.already_settled, result.receipts[1:]) == (["0:0"], ["0:1"], receipts)
        assert await restored.admin.dead_letter_history("dead") == result.receipts


async def test_a_restore_keeps_the_receipts_of_the_cluster(client, tmp_path):
    await write(client, b"0")
    await client.admin.discard_dead_letters("dead", ["0:0"])
    await client.admin.create_backup(str(tmp_path / "backup"))
    async with kafka_broker(tmp_path / "new") as broker, flyq.connect(broker.address) as other:
        await other.admin.create_topics(["other"])
        async with other.producer() as producer:
            await producer.send("other", b"v", headers=letter_headers(0), partition=0)
        await other.admin.discard_dead_letters("other", ["0:0"])
        await other.admin.restore_backup(str(tmp_path / "backup"))
        assert len(await other.admin.dead_letter_history("other")) == 1
        assert (await other.admin.discard_dead_letters("dead", ["0:0"])).already_settled == ["0:0"]


@pytest.mark.parametrize("rule", ["key-required", "header-required:trace-id"])
async def test_a_default_validator_does_not_refuse_receipts(client, rule):
    await write(client, b"0")
    await client.admin.alter_cluster_configs({"validators": rule})
    assert (await client.admin.discard_dead_letters("dead", ["0:0"])).settled == ["0:0"]


async def test_a_kafka_client_does_not_create_the_topic_of_receipts(broker, client):
    async with raw_client(broker.kafka_address) as raw:
        await raw.call(MetadataRequest([MetadataRequestTopic(name=RECEIPTS_TOPIC)]), 12)
    await write(client, b"0")
    await client.admin.discard_dead_letters("dead", ["0:0"])
    configs = (await client.admin.describe_topics([RECEIPTS_TOPIC]))[RECEIPTS_TOPIC].configs
    assert configs["retention.ms"].value == str(365 * 24 * 3_600_000)


async def test_the_audit_log_counts_letters_that_were_not_settled(broker, client):
    await write(client, b"0", b"1")
    await client.admin.discard_dead_letters("dead", ["0:0"])
    await client.admin.discard_dead_letters("dead", ["0:0", "0:1", "0:9"])
    _, activity = await http(broker, "activity")
    assert json.dumps(activity).count("1 settled, 1 already settled, 1 missing") == 1


async def test_older_brokers_are_named(client, monkeypatch):
    await write(client, b"0")
    monkeypatch.setattr(operator_actions, "OPERATOR_ACTIONS_LEVEL", 99)
    with pytest.raises(InvalidRequest, match=r"needs feature level 14.*not upgraded: \d"):
        await client.admin.discard_dead_letters("dead", ["0:0"])
    request = Cluster.request

    async def older_broker(self, connection, api, *arguments, **options):
        if api is apis.SETTLE_DEAD_LETTERS:
            raise UnknownApi("unknown API key")
        return await request(self, connection, api, *arguments, **options)

    monkeypatch.setattr(Cluster, "request", older_broker)
    with pytest.raises(InvalidRequest, match="needs feature level 14; upgrade every broker"):
        await client.admin.discard_dead_letters("dead", ["0:0"])


@pytest.mark.parametrize("scanned", [5000, 70])
async def test_pages_reach_every_letter_and_errors_can_be_searched(broker, client, monkeypatch, scanned):
    monkeypatch.setattr(rest, "MAX_SCANNED", scanned)
    async with client.producer() as producer:
        await producer.send("orders", b"v")
        for n in range(260):
            error = f"Fail: {'x' * 300} Card declined" if n < 20 else f"Fail: no customer c-{n}"
            await producer.send("dead", b"v", headers=letter_headers(n, error), partition=n % 2, timestamp=n * 7 % 90)

    async def listed(query):
        found, cursor = [], ""
        while cursor is not None:
            _, page = await http(broker, f"dead-letters/dead?{query}&cursor={cursor}")
            found, cursor = found + [f"{it['partition']}:{it['offset']}" for it in page["letters"]], page["cursor"]
        return sorted(found)

    assert await listed("limit=100") == sorted(await waiting_ids(client, "dead"))
    assert await listed("error=Card+decl") == sorted(f"{n % 2}:{n // 2}" for n in range(20))
    assert len(await listed("error_type=Fail&message=no+customer+%23")) == 240
    if scanned > 260:
        [failure] = (await http(broker, "dead-letters/dead"))[1]["failures"]
        assert [(it["message"][:13], it["waiting"]) for it in failure["messages"]] == [
            ("no customer #", 240),
            ("x" * 13, 20),
        ]
    _, ordinary = await http(broker, "dead-letters/orders")
    assert (ordinary["waiting"], ordinary["letters"], ordinary["is_ordinary_topic"]) == (0, [], True)
    assert (await http(broker, "dead-letters/dead?cursor=x"))[0] == 400
