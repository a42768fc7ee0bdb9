"""The HTTP API decodes and searches records that are framed with a schema."""

import itertools
import json
import uuid

import aiohttp
import pytest

import flyq
from flyq.registry.decoder import RecordDecoder
from flyq.schema.framing import prefix
from flyq.testing import FlyqBroker
from tests.support.registry import Registry, record

pytestmark = pytest.mark.slow

PROTO = {"schemaType": "PROTOBUF", "schema": 'syntax = "proto3";\nmessage A {\n  int32 order = 1;\n}\n'}
JSON = {"schemaType": "JSON", "schema": '{"type": "object"}'}
UNKNOWN = 9_999
_numbers = itertools.count()


class Topic:
    def __init__(self, address, client):
        self.name, self.client, self.registry = f"t{next(_numbers)}", client, Registry(address)
        self._url = f"http://{address}/v1"

    async def fill(self, *records, configs=None):
        """Create the topic. A record is a value, or the arguments of `send`."""
        await self.client.admin.create_topics({self.name: {"num_partitions": 1, "configs": configs or {}}})
        async with self.client.producer(raise_errors=True) as producer:
            for each in records:
                await producer.send(self.name, **(each if isinstance(each, dict) else {"value": each}))

    async def call(self, method, path, **options):
        async with aiohttp.request(method, self._url + path, **options) as response:
            assert response.status == 200, await response.text()
            return await response.json()

    async def get(self, route="records", **query):
        return await self.call("GET", f"/topics/{self.name}/{route}", params=query)

    async def three_formats(self):
        """Return the order 21 in each format."""
        avro = await self.registry.register(f"{self.name}-value", record("order"))
        proto, plain = await self.registry.register("proto", PROTO), await self.registry.register("json", JSON)
        return prefix(avro) + b"\x2a", prefix(proto) + b"\0\x08\x15", prefix(plain) + b'{"order": 21}'


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as started:
        yield started


@pytest.fixture
async def topic(broker):
    async with flyq.connect(broker.bootstrap_servers) as client:
        yield Topic(broker.bootstrap_servers, client)


def offsets(page):
    return [found["offset"] for found in page["records"]]


async def test_without_schemas_binary_values_stay_as_they_are(flyq_broker):
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        topic = Topic(flyq_broker.bootstrap_servers, client)
        await topic.fill(prefix(1) + b"abc")
        assert await topic.get() == await topic.get(raw=1)
        assert await topic.get(value="other") == await topic.get(value="other", raw=1)


async def test_pages_add_decoded_fields(topic):
    await topic.registry.register("earlier", record("order"))
    await topic.fill(*await topic.three_formats(), b"plain", prefix(UNKNOWN) + b"x", None)
    page, raw = await topic.get(), await topic.get(raw=1)
    copy = await topic.call("POST", f"/topics/{topic.name}/records?raw=1", json=page)
    assert len(copy["records"]) == 6
    decoded = [found.pop("decoded", {}).get("value") for found in page["records"]]
    assert page == raw
    assert [(it["type"], it["subject"], it["version"], it["json"]) for it in decoded[:3]] == [
        ("AVRO", f"{topic.name}-value", 1, '{"order":21}'),
        ("PROTOBUF", "proto", 1, '{"order":21}'),
        ("JSON", "json", 1, '{"order":21}'),
    ]
    error = f"schema {UNKNOWN} is not in this cluster's registry"
    assert decoded[3:] == [None, {"schema_id": UNKNOWN, "error": error}, None]
    cut = (await topic.get(cut=4))["records"][0]["decoded"]["value"]
    assert (cut["json"], cut["cut"]) == ('{"or', 12)


async def test_a_schema_named_in_a_header(topic):
    avro, _, _ = await topic.three_formats()
    guid = (await topic.registry.get(f"/subjects/{topic.name}-value/versions/1"))["guid"]
    await topic.fill({"value": avro[5:], "headers": [("__value_schema_id", b"\1" + uuid.UUID(guid).bytes)]})
    (found,) = (await topic.get(value='"order":21'))["records"]
    assert found["decoded"]["value"]["subject"] == f"{topic.name}-value"


@pytest.mark.parametrize("backwards", [0, 1])
async def test_a_search_reports_each_undecoded_record_once(topic, backwards):
    avro, proto, plain = await topic.three_formats()
    await topic.fill(avro, avro + b"more", proto, prefix(UNKNOWN), avro[:5] + b"\2", plain)
    matches, undecoded, query = [], [], {"value": '"order":21', "limit": 1, "backwards": backwards}
    while query:
        page = await topic.get(**query)
        matches += offsets(page)
        undecoded += [(row["offset"], row["records"]) for row in page.get("undecoded", ())]
        query = page["more"] and query | {"cursor": page["cursor"]}
    assert (sorted(matches), sorted(undecoded)) == ([0, 2, 5], [(1, 1), (3, 1)])
    (row,) = (await topic.get(value="order"))["undecoded"]
    assert (row["partition"], row["records"], row["offset"]) == (0, 2, 1) and "do not match" in row["reason"]
    for query in ({"value": '"order":21', "raw": 1}, {"value_hex": "ffff"}, {"value": "order", "key": "none"}):
        page = await topic.get(**query)
        assert not page["records"] and "undecoded" not in page


async def test_a_search_continues_within_a_large_batch(topic):
    avro, _, _ = await topic.three_formats()
    await topic.fill(*[avro[:5] + b"\2"] * 8_000, avro)
    page = await topic.get(value=":21")
    while page["more"] and not page["records"]:
        page = await topic.get(value=":21", cursor=page["cursor"])
    assert offsets(page) == [8_000]


async def test_keys_are_decoded_in_searches_lookups_and_dead_letters(topic):
    key = prefix(await topic.registry.register(f"{topic.name}-key", {"schema": '"string"'})) + b"\x06ann"
    letter = {"key": key, "value": b"tea", "headers": {"flyq-topic": "orders"}}
    await topic.fill(letter, {"key": b"bob", "value": b""}, configs={"index.secondary": "key"})
    assert offsets(await topic.get(key="ann")) == offsets(await topic.get(key='"ann"')) == [0]
    (found,) = (await topic.get("lookup", field="key", value_hex=key.hex()))["records"]
    assert json.loads(found["decoded"]["key"]["json"]) == "ann"
    letters = (await topic.call("GET", f"/dead-letters/{topic.name}"))["letters"]
    assert [letter.get("decoded") for letter in letters] == [None, found["decoded"]]


async def test_a_lookup_finds_all_formats_and_reports_the_rest(topic, caplog):
    avro, proto, plain = await topic.three_formats()
    await topic.fill(avro, prefix(UNKNOWN), proto, plain, avro[:5] + b"\2", configs={"index.secondary": "json:order"})
    page = await topic.get("lookup", field="json:order", value="21", order="oldest")
    reason = f"schema {UNKNOWN} is not in this cluster's registry"
    assert offsets(page) == [0, 2, 3]
    assert page["undecoded"] == [{"partition": 0, "records": 1, "offset": 1, "reason": reason}]
    assert [found.offset async for found in topic.client.lookup(topic.name, "json:order", "21")] == [3, 2, 0]
    assert f"at least 1 of {topic.name}-0 cannot be decoded, such as offset 1: {reason}" in caplog.text


async def test_a_lookup_reports_a_partition_without_matches(topic):
    await topic.fill(configs={"index.secondary": "json:order"})
    await topic.client.admin.create_partitions(topic.name, 3)
    async with topic.client.producer() as producer:
        await producer.send_and_wait(topic.name, prefix(UNKNOWN), partition=2)
    page = await topic.get("lookup", field="json:order", value="21")
    assert [row["partition"] for row in page["undecoded"]] == [2]


async def test_an_outage_of_the_registry_is_named(topic, monkeypatch):
    async def unavailable(*_):
        return "no leader"

    avro, _, _ = await topic.three_formats()
    await topic.fill(avro, prefix(UNKNOWN), configs={"index.secondary": "json:order"})
    monkeypatch.setattr(RecordDecoder, "catch_up", unavailable)
    for page in (await topic.get(value=":21"), await topic.get("lookup", field="json:order", value="21")):
        assert offsets(page) == [0] and "no leader" in page["undecoded"][0]["reason"]
