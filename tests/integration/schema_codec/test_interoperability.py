"""Each side reads what the other writes: FlyQ's codec and the serializers of confluent-kafka."""

import json
import warnings
from datetime import UTC, datetime
from decimal import Decimal

import pydantic
import pytest
from confluent_kafka.serialization import MessageField, SerializationContext

import flyq
from flyq import codecs

with warnings.catch_warnings(action="ignore"):  # Authlib has deprecations
    from confluent_kafka import schema_registry as confluent
    from confluent_kafka.schema_registry.avro import AsyncAvroDeserializer, AvroDeserializer, AvroSerializer
    from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
    from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer

pytestmark = pytest.mark.slow

FIELDS = {
    "id": "long",
    "at": {"type": "long", "logicalType": "timestamp-millis"},
    "total": ["null", {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}],
}
AVRO = {"type": "record", "name": "shop.Order", "fields": [{"name": n, "type": t} for n, t in FIELDS.items()]}
ORDER = {"id": 1, "at": datetime(2024, 5, 1, tzinfo=UTC), "total": Decimal("-1.50")}


class Order(pydantic.BaseModel):
    id: int
    at: datetime
    total: Decimal | None = None


@pytest.fixture
def registry(broker):
    with confluent.SchemaRegistryClient({"url": broker.registry_url}) as client:
        yield client


@pytest.fixture
def context(topic):
    return SerializationContext(topic, MessageField.VALUE, [])


async def write(client, topic, value, codec=None, **options):
    async with client.producer(value_serializer=codec) as producer:
        await producer.send_and_wait(topic, value, **options)


async def read(client, topic, codec=None):
    return [record.value async for batch in client.read(topic, value_deserializer=codec) for record in batch.records]


async def test_avro_has_the_same_bytes_and_one_version(client, topic, registry, context):
    theirs = AvroSerializer(registry, json.dumps(AVRO))(ORDER, context)
    await write(client, topic, theirs)
    await write(client, topic, ORDER, codecs.schema(format="avro", definition=AVRO))
    await write(client, topic, Order(**ORDER), codecs.schema(Order, format="avro", definition=AVRO))
    await write(client, topic, ORDER, codecs.schema())
    assert await read(client, topic) == [theirs] * 4
    assert await read(client, topic, codecs.schema()) == [ORDER] * 4
    assert await read(client, topic, codecs.schema(Order)) == [Order(**ORDER)] * 4
    assert registry.get_versions(f"{topic}-value") == [1]


async def test_confluent_reads_a_derived_avro_schema(client, topic, registry, context):
    await write(client, topic, Order(**ORDER), codecs.schema(Order))
    [data] = await read(client, topic)
    assert AvroDeserializer(registry)(data, context) == ORDER | {"total": "-1.50"}


async def test_json_schema(client, topic, registry, context):
    await write(client, topic, Order(**ORDER), codecs.schema(Order, format="json"))
    document = {"id": 1, "at": "2024-05-01T00:00:00Z", "total": "-1.50"}
    text = registry.get_latest_version(f"{topic}-value").schema.schema_str
    await write(client, topic, JSONSerializer(text, registry)(document, context))
    ours, theirs = await read(client, topic)
    assert ours[:5] == theirs[:5]
    assert JSONDeserializer(text, schema_registry_client=registry)(ours, context) == document
    assert await read(client, topic, codecs.schema(Order)) == [Order(**ORDER)] * 2
    assert await read(client, topic, codecs.schema()) == [document] * 2


@pytest.mark.parametrize("is_nested", [False, True])
async def test_protobuf_with_imports(client, topic, registry, context, generated, is_nested):
    message = generated.Refund.Line(item="é") if is_nested else generated.Order(id=7, total={"cents": 5})
    await write(client, topic, message, codecs.schema(type(message)))
    await write(client, topic, ProtobufSerializer(type(message), registry)(message, context))
    ours, theirs = await read(client, topic)
    assert ours == theirs
    for _ in range(2):  # from the responses to the registrations, and then from a fetch
        assert ProtobufDeserializer(type(message), schema_registry_client=registry)(ours, context) == message
        registry.clear_caches()
    assert await read(client, topic, codecs.schema(type(message))) == [message] * 2
    assert (
        await read(client, topic, codecs.schema())
        == [{"item": "é"} if is_nested else {"id": 7, "total": {"cents": 5}}] * 2
    )
    with pytest.raises(flyq.errors.UndecodableRecord, match=r"expected the message codec_shop\.Refund,"):
        await read(client, topic, codecs.schema(generated.Refund))


@pytest.mark.parametrize("is_external", [False, True])
async def test_references_are_fetched_even_if_their_subject_has_a_slash(broker, client, topic, registry, is_external):
    inner = {"type": "record", "name": "shop.Money", "fields": [{"name": "cents", "type": "int"}]}
    outer = {"type": "record", "name": "Bill", "fields": [{"name": "total", "type": "shop.Money"}]}
    registry.register_schema("shop/money", confluent.Schema(json.dumps(inner), "AVRO"))
    references = [confluent.SchemaReference("shop.Money", "shop/money", 1)]
    registry.register_schema(f"{topic}-value", confluent.Schema(json.dumps(outer), "AVRO", references))
    codec = codecs.schema(registry=broker.registry_url if is_external else "")
    await write(client, topic, {"total": {"cents": 5}}, codec)
    assert await read(client, topic, codec) == [{"total": {"cents": 5}}]


async def test_an_id_in_a_header_is_read(client, topic, registry, context):
    options = {"schema.id.serializer": confluent.header_schema_id_serializer}
    data = AvroSerializer(registry, json.dumps(AVRO), conf=options)(ORDER, context)
    await write(client, topic, data, headers=context.headers)
    assert await read(client, topic, codecs.schema()) == [ORDER]


async def test_confluents_asynchronous_deserializer_is_refused(broker, client, topic, registry, context):
    await write(client, topic, AvroSerializer(registry, json.dumps(AVRO))(ORDER, context))
    async with confluent.AsyncSchemaRegistryClient({"url": broker.registry_url}) as other:
        with pytest.raises(flyq.errors.UsageError, match="plain function"):
            await read(client, topic, await AsyncAvroDeserializer(other))
