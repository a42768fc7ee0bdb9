"""DescribeClientQuotas and AlterClientQuotas act on the quotas that the broker enforces."""

from __future__ import annotations

import math

import pytest

import flyq
from flyq.errors import InvalidName, InvalidRequest
from flyq.kafka.tables import quotas as t
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.requests import batch, produce_request

IN, OUT = "bytes_in_per_second", "bytes_out_per_second"
SUBJECTS = {
    "anonymous": {"user": "ANONYMOUS"},
    "default": {"user": None},
    "client:raw": {"client-id": "raw"},
    "client:*": {"client-id": None},
    "anonymous/client:raw": {"user": "ANONYMOUS", "client-id": "raw"},
    "default/client:*": {"user": None, "client-id": None},
    "User:ann": {"user": "ann"},
    "User:ann/client:\\x2a\\x20\\xc3\\xa9/client:": {"user": "ann", "client-id": "* é/client:"},
}


@pytest.fixture
async def clients(tmp_path):
    async with (
        kafka_broker(tmp_path) as broker,
        flyq.connect(broker.address) as client,
        raw_client(broker.kafka_address) as raw,
    ):
        yield client.admin, raw, broker


def entry(entity, **values):
    changes = [t.QuotaChange(key, value or 0, value is None) for key, value in values.items()]
    return t.EntityChanges([t.EntityPart(*part) for part in entity.items()], changes)


async def alter(raw, *entries, validate_only=False):
    return [one.error_code for one in (await raw.call(t.AlterClientQuotasRequest(entries, validate_only))).entries]


async def describe(raw, *components, strict=False):
    response = await raw.call(t.DescribeClientQuotasRequest([t.FilterComponent(*one) for one in components], strict))
    return response.error_code or [
        ({part.entity_type: part.entity_name for part in one.entity}, {v.key: v.value for v in one.values})
        for one in response.entries
    ]


async def test_both_ports_show_and_remove_the_same_quotas(clients):
    admin, raw, _ = clients
    entries = [entry(entity, producer_byte_rate=1e9) for entity in SUBJECTS.values()]
    assert not any(await alter(raw, *entries, validate_only=True)) and await describe(raw) == []
    assert not any(await alter(raw, *entries))
    assert await admin.describe_quotas() == {subject: {IN: 10**9} for subject in SUBJECTS}
    await admin.alter_quota("address:*", {IN: 10**9})
    await admin.alter_quota("User:bob", {"connections": 5})
    assert await describe(raw) == [(SUBJECTS[subject], {"producer_byte_rate": 1e9}) for subject in sorted(SUBJECTS)]
    for components, strict, count in (
        ([("user", 0, "ann")], False, 2),
        ([("user", 0, "ann")], True, 1),
        ([("user", 2)], True, 3),
        ([("client-id", 1)], False, 2),
        ([("user", 1), ("client-id", 2)], True, 1),
        ([("ip", 2)], False, 0),
        ([], True, 0),
    ):
        assert len(await describe(raw, *components, strict=strict)) == count, components
    await admin.create_user("ann")
    await admin.delete_user("ann")
    assert await describe(raw, ("user", 0, "ann")) == []
    for subject in SUBJECTS:
        await admin.alter_quota(subject, remove=[IN])
    assert await describe(raw) == []


@pytest.mark.slow
@pytest.mark.parametrize("subject", list(SUBJECTS)[:6])
async def test_quotas_throttle_without_authentication(clients, subject):
    admin, raw, _ = clients
    await admin.create_topics({"t": {"num_partitions": 1}})
    assert await alter(raw, entry(SUBJECTS[subject], producer_byte_rate=1024)) == [0]
    assert (await raw.call(produce_request(batch(bytes(20_000)), "t"))).throttle_time_ms > 0


async def test_the_default_user_includes_the_native_default(clients):
    admin, raw, _ = clients
    await admin.alter_quota("User:*", {IN: 2048, OUT: 2048, "groups": 3})
    assert await alter(raw, entry({"user": None}, producer_byte_rate=2.0**63)) == [0]
    assert await describe(raw) == [({"user": None}, {"producer_byte_rate": 2**62, "consumer_byte_rate": 2048})]
    assert await alter(raw, entry({"user": None}, producer_byte_rate=None, consumer_byte_rate=None)) == [0]
    assert await admin.describe_quotas() == {"User:*": {"groups": 3}}


async def test_nothing_is_stored_that_cannot_be_enforced(clients):
    admin, raw, _ = clients
    ann = {"user": "ann"}
    refused = [entry(ann, producer_byte_rate=value) for value in (-1, 100, 2048.5, math.nan, math.inf)]
    refused += [entry(ann, consumer_byte_rate=2048, **{key: 5}) for key in ("request_percentage", "other")]
    entities = {}, {"ip": "127.0.0.1"}, {"topic": "t"}, {"user": "*"}, {"client-id": ""}, {"client-id": "é" * 100}
    for one in refused + [entry(entity, producer_byte_rate=2048) for entity in entities]:
        assert await alter(raw, one) == [42], one
    assert await alter(raw, *[entry(ann, producer_byte_rate=2048)] * 2) == [42]
    assert await alter(raw, entry(ann, request_percentage=None)) == [0]
    for components in ([("user", 0)], [("user", 1, "a")], [("user", 3)], [("user", 2)] * 2, [("ip", 2), ("user", 2)]):
        assert await describe(raw, *components) == 42
    with pytest.raises(InvalidRequest, match="connections needs a user or address"):
        await admin.alter_quota("client:x", {"connections": 1})
    with pytest.raises(InvalidName, match="use default/client:ID"):
        await admin.alter_quota("User:*/client:x", {IN: 2048})
    assert await admin.describe_quotas() == {}


async def test_users_and_client_ids_can_have_a_quota(clients):
    _, raw, _ = clients
    for entity in {"user": "ann"}, {"client-id": "x"}:
        assert await alter(raw, entry(entity, producer_byte_rate=2048)) == [0]
