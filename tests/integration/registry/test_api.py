"""The routes of the registry, and Confluent's serializers, on one shared broker."""

import json

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.rpc.error_details_pb2 import RetryInfo

import flyq
from flyq.errors import InternalTopic
from flyq.testing import FlyqBroker
from tests.support.registry import Registry, record, referring

pytestmark = pytest.mark.slow

PROTO = {"schemaType": "PROTOBUF", "schema": 'syntax = "proto3";\nmessage A {\n  int32 a = 1;\n}\n'}


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as started:
        yield started


@pytest.fixture
def registry(broker):
    return Registry(broker.bootstrap_servers)


async def test_refused_requests_create_no_topic(flyq_broker):
    registry = Registry(flyq_broker.bootstrap_servers)
    assert await registry.get("/subjects") == []
    assert await registry.get("/config") == {"compatibilityLevel": "BACKWARD"}
    assert await registry.error("GET", "/schemas/ids/1") == 40403
    assert await registry.error("DELETE", "/subjects/a") == 40401
    assert await registry.error("POST", "/subjects/a/versions", {"schema": "{"}) == 42201
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        assert not await client.admin.list_topics()
    assert await registry.register("a", record("x")) == 1


async def test_equal_schemas_share_an_id(registry):
    first = await registry.register("a%2Fb-value", record("same"))
    spaced = {"schema": json.dumps(json.loads(record("same")["schema"]), indent=2, sort_keys=True)}
    assert await registry.register("a%2Fb-value", spaced) == await registry.register("other", spaced) == first
    assert await registry.get("/subjects/a%2Fb-value/versions/") == [1]
    assert await registry.get(f"/schemas/ids/{first}") == record("same")
    assert await registry.get(f"/schemas/ids/{first}/subjects") == ["a/b-value", "other"]
    found = await registry.ok("POST", "/subjects/other?normalize=False&deleted=True", spaced)
    assert (found["subject"], found["version"], found["id"]) == ("other", 1, first)
    assert await registry.get(f"/schemas/guids/{found['guid']}") == record("same")
    assert await registry.error("POST", "/subjects/other", record("different")) == 40403


async def test_a_large_schema(registry):
    large = {"schema": json.dumps({"type": "string", "doc": "x" * 1_000_000}, separators=(",", ":"))}
    assert await registry.schema(await registry.register("large", large)) == large["schema"]


async def test_protobuf_text_and_descriptor_are_one_schema(registry):
    schema_id = await registry.register("proto", PROTO)
    assert await registry.get(f"/schemas/ids/{schema_id}") == PROTO
    descriptor = await registry.get(f"/schemas/ids/{schema_id}?format=serialized")
    assert descriptor["schema"] != PROTO["schema"]
    assert await registry.register("proto", descriptor) == await registry.register("proto2", descriptor) == schema_id


async def test_the_level_decides_which_versions_are_compared(registry):
    await registry.register("levels", record("a"))
    await registry.register("levels", record("a", optional=("b",)))
    assert await registry.error("GET", "/config/levels") == 40408
    assert await registry.ok("PUT", "/config/levels", {"compatibility": "backward_transitive"}) == {
        "compatibility": "BACKWARD_TRANSITIVE"
    }
    new = record("a", "b")
    verdict = await registry.ok("POST", "/compatibility/subjects/levels/versions?verbose=true", new)
    assert not verdict["is_compatible"] and "Order.b" in verdict["messages"][0]
    assert await registry.ok("POST", "/compatibility/subjects/levels/versions/latest", new) == {"is_compatible": True}
    assert await registry.error("POST", "/subjects/levels/versions", new, "Order.b") == 40901
    assert await registry.ok("DELETE", "/config/levels") == {"compatibilityLevel": "BACKWARD_TRANSITIVE"}
    assert await registry.get("/config/levels?defaultToGlobal=true") == {"compatibilityLevel": "BACKWARD"}
    await registry.register("levels", new)
    assert await registry.get("/subjects/levels/versions?offset=1&limit=1") == [2]
    assert await registry.ok("POST", "/compatibility/subjects/new/versions", new) == {"is_compatible": True}


async def test_deletion_is_soft_before_it_is_permanent(registry):
    first = await registry.register("gone", record("gone"))
    second = await registry.register("gone", record("gone", optional=("too",)))
    assert await registry.error("DELETE", "/subjects/gone/versions/2?permanent=true") == 40407
    assert await registry.ok("DELETE", "/subjects/gone/versions/latest") == 2
    assert await registry.error("DELETE", "/subjects/gone/versions/2") == 40406
    assert await registry.error("GET", "/subjects/gone/versions/2") == 40402
    assert (await registry.get("/subjects/gone/versions/latest"))["id"] == first
    assert await registry.error("DELETE", "/subjects/gone?permanent=true") == 40405
    assert await registry.ok("DELETE", "/subjects/gone") == [1]
    assert await registry.error("DELETE", "/subjects/gone") == 40404
    assert await registry.get("/subjects?subjectPrefix=gone") == []
    assert await registry.get("/subjects?subjectPrefix=gone&deleted=true") == ["gone"]
    assert "too" in await registry.schema(second)
    assert await registry.register("gone", record("gone")) == first
    assert await registry.ok("DELETE", "/subjects/gone") == [3]
    assert await registry.ok("DELETE", "/subjects/gone?permanent=true") == [1, 2, 3]
    assert await registry.error("GET", f"/schemas/ids/{second}") == 40403
    assert await registry.register("gone", record("gone")) > second


async def test_a_referenced_version_stays(registry):
    assert await registry.error("POST", "/subjects/outer/versions", referring("inner"), "'inner'") == 42201
    await registry.register("inner", record("inner"))
    outer = await registry.register("outer", referring("inner", version=-1))
    assert await registry.get(f"/schemas/ids/{outer}") == referring("inner")
    assert await registry.get("/subjects/inner/versions/1/referencedby") == [outer]
    assert await registry.error("DELETE", "/subjects/inner") == 42206
    await registry.ok("DELETE", "/subjects/outer")
    await registry.ok("DELETE", "/subjects/inner")
    assert (await registry.get("/subjects/inner/versions/1"))["deleted"], "old records of `outer` still need it"
    assert await registry.error("DELETE", "/subjects/inner/versions/1?permanent=true") == 42206


async def test_a_subject_whose_imported_version_has_an_invalid_name_can_evolve(registry):
    assert await registry.error("POST", "/subjects/lenient/versions", record("a", name="my-event")) == 42201
    await registry.ok("PUT", "/mode/lenient", {"mode": "IMPORT"})
    await registry.register("lenient", record("a", name="my-event") | {"id": 0})
    await registry.ok("DELETE", "/mode/lenient")
    await registry.register("lenient", record(name="my-event"))
    assert await registry.error("POST", "/subjects/lenient/versions", record("b", name="my-event")) == 40901


async def test_modes(registry):
    taken = await registry.register("moded", record("moded"))
    assert await registry.error("GET", "/mode/moded") == 40409
    await registry.ok("PUT", "/mode/moded", {"mode": "READONLY"})
    assert await registry.register("moded", record("moded")) == taken
    assert await registry.error("POST", "/subjects/moded/versions", record()) == 42205
    assert await registry.error("DELETE", "/subjects/moded") == 42205
    assert await registry.error("PUT", "/mode/moded", {"mode": "IMPORT"}, "force") == 42205
    chosen = record("imported") | {"id": taken + 500, "version": 7}
    assert await registry.error("POST", "/subjects/imported/versions", chosen, "not in import mode") == 42205
    await registry.ok("PUT", "/mode/imported", {"mode": "IMPORT"})
    assert await registry.error("POST", "/subjects/imported/versions", chosen | {"id": taken}, "Overwrite") == 42205
    assert await registry.register("imported", chosen) == taken + 500
    assert await registry.get("/subjects/imported/versions") == [7]
    assert await registry.register("after", record("after")) == taken + 501


@pytest.mark.parametrize(
    ("method", "path", "body", "code"),
    [
        ("POST", "/subjects/bad/versions", b"", 42201),
        ("POST", "/subjects/bad/versions", b'{"schema": "\xff"}', 42201),
        ("POST", "/subjects/bad/versions", b'{"metadata": {"a": ' + b"[" * 100_000, 42201),
        ("POST", "/subjects/bad/versions", {"schema": "{}", "schemaType": "XML"}, 42201),
        ("POST", "/subjects/bad/versions", record("x" * 1_100_000), 42201),
        ("POST", "/subjects/bad/versions", record() | {"ruleSet": {"domainRules": [{}]}}, 42201),
        ("POST", "/subjects/bad/versions", referring("inner", version=2**40), 42201),
        ("POST", "/subjects/bad/versions", record() | {"version": 5}, 42201),
        ("POST", "/subjects/a%0Ab/versions", record(), 42208),
        ("POST", "/subjects/:.context:a/versions", record(), 42208),
        ("POST", "/compatibility/subjects/bad/versions/1", record(), 40402),
        ("GET", "/subjects/bad/versions/0", None, 42202),
        ("GET", "/subjects/bad/versions/1", None, 40401),
        ("GET", "/schemas/ids/" + "9" * 5_000, None, 40403),
        ("GET", "/subjects?limit=many", None, 400),
        ("GET", "/associations/resources/-/orders", None, 404),
        ("PATCH", "/config", None, 405),
        ("PUT", "/config", {"compatibility": "SIDEWAYS"}, 42203),
        ("PUT", "/config", {"compatibility": "NONE", "alias": "a"}, 42203),
        ("PUT", "/mode", {"mode": 1}, 42204),
        ("PUT", "/owner", {"owner": "me"}, 42203),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else type(value).__name__,
)
async def test_bad_requests(registry, method, path, body, code):
    assert await registry.error(method, path, body) == code


async def test_clients_cannot_damage_the_topic(broker, registry):
    await registry.register("guarded", record("guarded"))
    with pytest.raises(InternalTopic, match="/registry/owner"):
        await broker.aio.send("_schemas", b"{}", key=b"{}")
    async with flyq.connect(broker.bootstrap_servers) as client:
        for change in (
            lambda: client.admin.delete_topics(["_schemas"]),
            lambda: client.admin.delete_records({flyq.TopicPartition("_schemas", 0): 1}),
            lambda: client.admin.alter_configs("_schemas", {"cleanup.policy": "delete"}),
            lambda: client.admin.create_partitions("_schemas", 2),
        ):
            with pytest.raises(InternalTopic, match="/registry/owner"):
                await change()
        await client.admin.alter_configs("_schemas", {"cleanup.policy": "compact", "min.insync.replicas": 1})


JSON_SCHEMA = '{"title": "Order", "type": "object", "properties": {"n": {"type": "integer"}}}'
IN_HEADER = {"schema.id.serializer": header_schema_id_serializer}
SERIALIZERS = {
    "avro": (
        lambda client, conf: AvroSerializer(client, record("n", "m")["schema"], conf=conf),
        AvroDeserializer,
        {"n": 2**30, "m": 1},
    ),
    "json": (
        lambda client, conf: JSONSerializer(JSON_SCHEMA, client, conf=conf),
        lambda client: JSONDeserializer(None, schema_registry_client=client),
        {"n": 1},
    ),
    "protobuf": (
        lambda client, conf: ProtobufSerializer(RetryInfo, client, conf),
        lambda client: ProtobufDeserializer(RetryInfo, schema_registry_client=client),
        RetryInfo(retry_delay={"seconds": 3}),
    ),
}


@pytest.mark.parametrize("kind", SERIALIZERS)
def test_confluents_serializers(broker, kind):
    serializer, deserializer, value = SERIALIZERS[kind]
    without_registering = {"auto.register.schemas": False}
    for conf in ({}, IN_HEADER, without_registering, without_registering | {"use.latest.version": True}):
        context = SerializationContext(f"confluent-{kind}", MessageField.VALUE, [])
        with SchemaRegistryClient({"url": broker.registry_url}) as client:
            data = serializer(client, conf)(value, context)
            if not conf.get("use.latest.version"):
                assert deserializer(client)(data, context) == value, "from what the client has cached"
        with SchemaRegistryClient({"url": broker.registry_url}) as client:
            assert deserializer(client)(data, context) == value
            assert client.get_versions(f"confluent-{kind}-value") == [1]


async def test_a_name_refers_to_one_schema(registry):
    """Clients differ in which of two they take, so the check of compatibility would hold only for some."""
    await registry.ok("PUT", "/config/money", {"compatibility": "NONE"})
    await registry.register("money", record("units", "cents", name="Money"))
    await registry.register("money", record("cents", "units", name="Money"))
    await registry.register("line", referring("money", "Money"))

    def invoice(money_version):
        fields = [{"name": "line", "type": "Outer"}, {"name": "total", "type": "Money"}]
        references = referring("line", "Outer")["references"] + referring("money", "Money", money_version)["references"]
        return {"schema": json.dumps({"type": "record", "name": "Invoice", "fields": fields}), "references": references}

    await registry.register("invoice", invoice(1))
    for path in ("/subjects/invoice/versions", "/compatibility/subjects/invoice/versions"):
        assert await registry.error("POST", path, invoice(2), "'Money' refers to both version") == 42201


async def test_a_deleted_id_is_imported_only_with_its_schema(registry):
    deleted = await registry.register("reimported", record("reimported"))
    await registry.delete_permanently("reimported")
    await registry.ok("PUT", "/mode/reimported", {"mode": "IMPORT"})
    other = record("other") | {"id": deleted}
    assert await registry.error("POST", "/subjects/reimported/versions", other, "permanently deleted") == 42205
    assert await registry.register("reimported", record("reimported") | {"id": deleted}) == deleted


async def test_contexts_and_the_ids_of_a_guid(registry):
    version = await registry.ok("POST", "/subjects/guid/versions", record("guid"))
    assert await registry.get("/contexts") == ["."]
    assert await registry.get(f"/schemas/guids/{version['guid']}/ids") == [{"context": ".", "id": version["id"]}]
    assert await registry.get("/schemas/guids/00000000-0000-0000-0000-000000000000/ids") == []


async def test_a_schema_with_its_references_written_out_is_returned_without_them(registry):
    await registry.register("inlined-part", record("a", name="Part"))
    outer = referring("inlined-part", "Part")
    schema_id = await registry.register("inlined", outer)
    text = outer["schema"].replace('"Part"', record("a", name="Part")["schema"])
    response = await registry.ok("POST", "/subjects/inlined/versions", {"schema": text})
    assert (response["id"], response["schema"], response.get("references")) == (schema_id, text, None)
