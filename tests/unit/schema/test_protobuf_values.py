"""Protobuf values that the generated ones do not cover."""

from dataclasses import make_dataclass
from datetime import UTC, datetime

import pydantic
import pytest

from flyq import codecs
from flyq.model.errors import SchemaMismatch
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.models import Plain
from flyq.schema.payloads.loading import load
from tests.support.schemas.builders import PREFIX

pytestmark = pytest.mark.slow

FILE = """syntax = "proto3"; package shop;
import "google/protobuf/any.proto"; import "google/protobuf/struct.proto"; import "google/protobuf/timestamp.proto";
enum Color { RED = 0; }
message Charged {
  int64 id = 1; bytes body = 2; google.protobuf.Any data = 3; google.protobuf.Timestamp at = 4; Charged next = 5;
  float ratio = 6; Color color = 7; google.protobuf.Value free = 8; oneof by { string card = 9; string iban = 10; }
  map<int32, string> user_notes = 11;
}
message Refunded { int64 id = 1; }
"""


@pytest.fixture(scope="module")
def payloads():
    return load(Definition(SchemaType.PROTOBUF, FILE))


def model_codec(model, payloads):
    objects = codecs.schema(model)._objects
    return objects.encoder(SchemaType.PROTOBUF, payloads), objects.decoder(SchemaType.PROTOBUF, payloads, None)


@pytest.mark.parametrize("make", [make_dataclass, lambda name, fields: pydantic.create_model(name, **dict(fields))])
def test_a_model_has_bytes_and_long_numbers(payloads, make):
    model = make("Payment", [("id", int), ("body", bytes), ("at", datetime), ("user_notes", dict[int, str])])
    value = model(id=2**62 + 1, body=b"\0\xffabc", at=datetime(2027, 1, 8, tzinfo=UTC), user_notes={1: "a"})
    encode, decode = model_codec(model, payloads)
    assert payloads.decode(encode(value)).body == value.body
    assert decode(encode(value)) == value


def test_a_message_keeps_its_type(payloads):
    refund = payloads.of_message("Refunded").encode({"id": 7})
    assert payloads.to_json_text(PREFIX + refund) == b'{"@type":"shop.Refunded","id":7}'
    assert payloads.from_json_text(payloads.to_json_text(PREFIX + refund)) == refund
    assert payloads.encode(Plain().decoder(SchemaType.PROTOBUF, payloads, None)(refund)) == refund
    model = make_dataclass("Refunded", [("id", int)])
    assert model_codec(model, payloads)[0](model(7)) == refund
    with pytest.raises(ValueError, match=r"type is shop\.Refunded, not Charged"):
        model_codec(make_dataclass("Charged", [("id", int)]), payloads)[1](refund)


@pytest.mark.parametrize(
    "data",
    [
        {"@type": "example.com/shop.Refunded", "id": 7},
        {"@type": "example.com/google.protobuf.Timestamp", "value": "2027-01-08T00:00:00Z"},
        {"@type": "example.com/other.Type", "@value": "CAE="},
        {"@type": "example.com/shop.Refunded", "@value": "/w=="},
    ],
)
def test_an_any_is_read_whatever_it_holds(payloads, data):
    assert payloads.to_json(PREFIX + payloads.from_json({"data": data}))["data"] == data


def test_a_time_after_9999_is_read_as_its_fields(payloads):
    message = payloads.decode(b"\0")
    message.at.seconds = 2**40
    assert payloads.to_json(PREFIX + payloads.encode(message))["at"] == {"seconds": 2**40, "nanos": 0}


@pytest.mark.parametrize(
    "fields",
    [
        {"id": 1.5}, {"id": True}, {"id": 2**63}, {"id": "1e999999999"}, {"body": "not base64!"}, {"ratio": 1e300},
        {"color": True}, {"color": "GREEN"}, {"free": 2**60 + 1}, {"at": "2027-01-08T00:00:00"}, {"tpyo": 1},
        {"card": "a", "iban": "b"}, {"userNotes": {"1": "a", "1.0": "b"}}, {"data": {"@type": "other.Type", "id": 1}},
    ],
    ids=str,
)  # fmt: skip
def test_a_value_that_would_change_is_refused_with_its_field(payloads, fields):
    with pytest.raises(SchemaMismatch, match=f"{list(fields)[-1]}[:.]"):
        payloads.from_json(fields)


def test_python_gives_bytes_instead_of_text(payloads):
    with pytest.raises(ValueError, match="body: expected bytes, not str"):
        payloads.encode({"body": "abcd"})


@pytest.mark.parametrize("depth", [100, 101])
def test_nesting_is_written_only_if_it_is_read(payloads, depth):
    data, message = {}, payloads.decode(b"\0")
    inner = message
    for _ in range(depth):
        data, inner = {"next": data}, inner.next
    inner.SetInParent()
    for value in (data, message):
        if depth <= 100:
            assert payloads.decode(payloads.encode(value)) == message
        else:
            with pytest.raises(ValueError, match="nested more than 100"):
                payloads.encode(value)
