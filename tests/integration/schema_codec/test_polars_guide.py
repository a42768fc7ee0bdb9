"""Runs docs/guides/avro-into-polars.md."""

import re
import sys
from datetime import UTC, datetime
from types import ModuleType

import polars
import pytest
from pydantic import BaseModel

import flyq
from tests.support.commands import CHECKOUT

pytestmark = pytest.mark.slow

GUIDE = (CHECKOUT / "docs/guides/avro-into-polars.md").read_text()
RECIPE, PROGRAM, WITH_DICTS = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)


def order_codec(*fields):
    return flyq.codecs.schema(format="avro", definition={"type": "record", "name": "Order", "fields": list(fields)})


TOTAL = {"name": "total", "type": "double"}
FIRST = order_codec({"name": "id", "type": "int"}, TOTAL)
SECOND = order_codec({"name": "id", "type": "long"}, TOTAL, {"name": "coupon", "type": "string", "default": ""})


@pytest.fixture
def recipe(monkeypatch):
    module = ModuleType("avro_frames")
    exec(RECIPE, vars(module))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


@pytest.fixture
def client(broker):
    with flyq.sync.connect(broker.bootstrap_servers) as connected:
        yield connected


@pytest.fixture
def send(client, topic):
    def send(value, codec=None):
        with client.producer(value_serializer=codec) as producer:
            producer.send(topic, value, key=b"k")

    return send


@pytest.fixture
def read(recipe, client, broker, topic):
    return lambda: recipe.read_frame(client.read(topic), broker.registry_url)


@pytest.mark.usefixtures("recipe")
@pytest.mark.parametrize("program", [PROGRAM, WITH_DICTS], ids=["recipe", "dicts"])
def test_the_programs_print_what_the_guide_says(program, broker, topic, send, capsys):
    send({"id": 1, "total": 9.5}, FIRST)
    send(None)
    send({"id": 2, "total": 20.0, "coupon": "SPRING"}, SECOND)
    exec(program.replace("localhost:7171", broker.bootstrap_servers).replace('"orders"', repr(topic)), {})
    assert f"it prints `{capsys.readouterr().out.strip()}`" in GUIDE


def test_interleaved_versions_get_the_wider_type(send, read):
    send({"id": 1, "total": 1.0}, FIRST)
    send({"id": 2**40, "total": 2.0, "coupon": "é"}, SECOND)
    send({"id": 3, "total": 3.0}, FIRST)
    assert read().rows() == [(1, 1.0, None), (3, 3.0, None), (2**40, 2.0, "é")]


class Address(BaseModel):
    city: str = "Oslo"


class Shipment(BaseModel):
    at: datetime
    sender: Address
    stops: list[Address] = []
    recipient: Address | None = None


def test_a_model_with_defaults_and_a_repeated_class(send, read):
    at = datetime(2024, 5, 1, tzinfo=UTC)
    shipments = [
        Shipment(at=at, sender=Address()),
        Shipment(at=at, sender=Address(), stops=[Address(city="Bonn")], recipient=Address(city="Rome")),
    ]
    for shipment in shipments:
        send(shipment, flyq.codecs.schema(Shipment))
    assert read().to_dicts() == [shipment.model_dump() for shipment in shipments]


def test_a_topic_without_values_gives_an_empty_frame(send, read):
    assert read().is_empty()
    send(None)
    assert read().is_empty()


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (b'{"id": 1}', "at offset 1 of .*-0 has no schema"),
        (b"", "at offset 1 of .*-0 has no schema"),
        (b"\0\0\0", "at offset 1 of .*-0 has no schema"),
        (b"\0\0\1\0\0\2", "did not return the schema of the record at offset 1 .*not found"),
    ],
)
def test_a_record_without_a_schema_is_named(send, read, value, message):
    send({"id": 1, "total": 1.0}, FIRST)
    send(value)
    with pytest.raises(ValueError, match=message):
        read()


def test_a_record_of_another_format_is_named(send, read):
    send({"id": 1}, flyq.codecs.schema(format="json", definition={"type": "object"}))
    with pytest.raises(ValueError, match=r"at offset 0 of .*-0 is JSON, not Avro"):
        read()


@pytest.mark.parametrize("damage", [lambda value: value[:-1], lambda value: value + b"\0"], ids=["short", "long"])
def test_a_damaged_record_changes_no_other(client, topic, send, read, damage):
    send({"id": 1, "total": 1.0}, FIRST)
    [value] = [record.value for batch in client.read(topic) for record in batch.records]
    send(damage(value))
    send(value)
    with pytest.raises((ValueError, polars.exceptions.PolarsError, polars.exceptions.PanicException)):
        read()
