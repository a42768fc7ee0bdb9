"""Confluent's Java serializers, by their recorded requests and records.

`java_records.json` has what version 8.1.0 sent for one value of each `file` with each `config`. The payloads lack their
prefix, and `value` is a Python literal. A serializer that does not register had the file registered for it.
"""

import ast
import json
from pathlib import Path

import pytest

import flyq
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.parsing import parse
from flyq.schema.formats.protobuf_maps import has_entries
from flyq.testing import FlyqBroker
from tests.support.registry import Registry, generated_class

pytestmark = pytest.mark.slow

CASES = {case["topic"]: case for case in json.loads(Path(__file__).with_name("java_records.json").read_text())}
EVENT = CASES["refunded-register"]
JAVA = {"User-Agent": "Java/17"}


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as started:
        yield started


@pytest.fixture
def registry(broker):
    return Registry(broker.bootstrap_servers, headers=JAVA)


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.bootstrap_servers) as connected:
        yield connected


async def write(client, topic, value, codec=None):
    async with client.producer(value_serializer=codec) as producer:
        await producer.send_and_wait(topic, value)


async def read(client, topic, codec=None):
    return [record.value async for batch in client.read(topic, value_deserializer=codec) for record in batch.records]


@pytest.mark.parametrize("topic", CASES)
async def test_a_record_is_read_as_java_wrote_it(client, registry, topic):
    case = CASES[topic]
    await client.admin.create_topics([topic])
    first = None if topic.startswith("paid") else await registry.register(f"{topic}-value", case["file"])
    schema_id = (await registry.ok(**case["request"]))["id"]
    await write(client, topic, schema_id.to_bytes(5) + bytes.fromhex(case["payload"]))
    assert await read(client, topic, flyq.codecs.schema()) == [ast.literal_eval(case["value"])]
    assert (schema_id == first) is (topic not in ("paid-register", "refunded-register"))


async def test_java_gets_the_entries_that_a_schema_counts(broker, registry):
    counting = await registry.register("counting", EVENT["request"]["body"])
    skipping = await registry.register("skipping", EVENT["file"])
    text = await registry.schema(counting)
    assert text.index("message TagsEntry") < text.index("message Paid") and "map<" not in text
    assert await registry.register("counting", {"schemaType": "PROTOBUF", "schema": text}) == counting
    assert await registry.schema(skipping) == EVENT["file"]["schema"]
    assert not has_entries(await Registry(broker.bootstrap_servers).schema(counting)), "FlyQ 0.12.0 would refuse it"
    for schema_id, position in ((counting, 2), (skipping, 1)):
        descriptor = (await registry.get(f"/schemas/ids/{schema_id}?format=serialized"))["schema"]
        assert parse(Definition(SchemaType.PROTOBUF, descriptor)).paths[0, position] == "shop.Event.Refunded"


async def test_a_lookup_never_gives_an_id_with_which_a_nested_message_is_misread(client, registry):
    await client.admin.create_topics(["files"])
    file_id = await registry.register("files-value", EVENT["file"])
    assert await registry.error("POST", "/subjects/files-value", EVENT["request"]["body"], "after a map") == 40403
    event, paid = (generated_class(EVENT["file"]["schema"], name) for name in ("shop.Event", "shop.Event.Paid"))
    await write(client, "files", event(), flyq.codecs.schema(event, register=False))
    with pytest.raises(flyq.errors.NotRegistered, match="after a map"):
        await write(client, "files", paid(paid=5), flyq.codecs.schema(paid, register=False))
    await write(client, "files", paid(paid=5), flyq.codecs.schema(paid))
    assert [int.from_bytes(value[:5]) == file_id for value in await read(client, "files")] == [True, False]
    assert await read(client, "files", flyq.codecs.schema()) == [{"tags": {}}, {"paid": 5}]
