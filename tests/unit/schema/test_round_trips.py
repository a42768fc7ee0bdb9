"""What is accepted reads back equal: generated schemas and values, as dicts and as JSON."""

import json
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import SchemaMismatch
from flyq.schema import framing
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.models import Plain
from flyq.schema.payloads.loading import load
from tests.support.schemas.cases import cases, definitions
from tests.support.schemas.sample import is_same

pytestmark = pytest.mark.slow

PREFIX = framing.prefix(7)


def dict_codec(definition):
    payloads = load(definition)
    return Plain().encoder(definition.type, payloads), Plain().decoder(definition.type, payloads, None)


def check_sample(definition, sample):
    payloads, (encode, decode) = load(definition), dict_codec(definition)
    assert is_same(decode(sample.payload), sample.value)
    assert encode(sample.given) == sample.payload
    text = payloads.to_json_text(PREFIX + sample.payload)
    assert payloads.from_json_text(text) == sample.payload
    json.dumps(payloads.to_json(PREFIX + sample.payload), allow_nan=False)
    again = decode(encode(decode(sample.payload)))
    assert is_same(again, sample.value)
    assert record_names(again) == record_names(decode(sample.payload))


def record_names(value):
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return getattr(value, "names", None), [record_names(part) for part in parts]


@settings(max_examples=150)
@given(cases(SchemaType.AVRO))
def test_avro_values_survive(case):
    for sample in case.samples:
        check_sample(case.definition, sample)


@settings(max_examples=25)
@given(cases(SchemaType.PROTOBUF, count=4))
def test_protobuf_values_survive(case):
    for sample in case.samples:
        check_sample(case.definition, sample)


@settings(max_examples=40)
@given(cases(SchemaType.JSON))
def test_json_values_survive(case):
    for sample in case.samples:
        check_sample(case.definition, sample)


NOON = datetime(2026, 7, 1, 12)
ODD_VALUES = [
    None, True, 0, -1, 2**31, 2**63, 10**400, 20260101, 1_790_000_000_000_000, 1.5, 1e300, "", "A", "abcd", "\ud800",
    b"abc", bytes(16), Decimal("1.5"), Decimal("1e-30"), Decimal("1e999999999"), Decimal("NaN"), UUID(int=1),
    NOON, NOON.replace(tzinfo=UTC), datetime.min.replace(tzinfo=timezone(timedelta(hours=1))), date(2026, 7, 1),
    time(12), time(12, tzinfo=UTC), timedelta(days=45), timedelta(-1), [], [None], {}, {"a": "x"}, {1: 2},
]  # fmt: skip
LOGICAL_CLASSES = (date, time, timedelta, Decimal, UUID)


def is_equal_within_precision(written, read):
    if type(read) is float:
        return type(written) in (int, float) and read == pytest.approx(written, rel=1e-7, abs=0)
    if isinstance(read, LOGICAL_CLASSES) and type(written) in (int, bytes):
        return True  # the number or bytes of a logical type
    if isinstance(read, dict) and isinstance(written, dict):
        return all(is_equal_within_precision(item, read[key]) for key, item in written.items())
    return is_same(written, read)


@settings(max_examples=100)
@given(definitions(SchemaType.AVRO))
def test_any_value_is_refused_with_its_field_or_read_back(inner):
    schema = {"type": "record", "name": "Holder", "fields": [{"name": "amount", "type": json.loads(inner.text)}]}
    encode, decode = dict_codec(Definition(SchemaType.AVRO, json.dumps(schema)))
    for value in ODD_VALUES:
        try:
            payload = encode({"amount": value})
        except ValueError as error:
            assert "amount" in str(error)
        else:
            assert is_equal_within_precision(value, decode(payload)["amount"])


@settings(max_examples=60)
@given(st.integers(-(10**38) + 1, 10**38 - 1), st.integers(-(2**63), 2**63 - 1))
def test_a_number_in_json_never_passes_through_a_float(digits, integer):
    amount = Decimal(f"{digits}e-18")
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18}
    fields = [{"name": "amount", "type": ["null", "double", decimal]}, {"name": "id", "type": "long"}]
    avro = load(Definition(SchemaType.AVRO, json.dumps({"type": "record", "name": "R", "fields": fields})))
    text = f'{{"amount":{amount:f},"id":{integer}}}'.encode()
    assert is_same(avro.decode(avro.from_json_text(text)), {"amount": amount, "id": integer})
    plain = load(Definition(SchemaType.JSON, "{}"))
    assert plain.to_json_text(PREFIX + plain.from_json_text(text)) == text
    message = load(Definition(SchemaType.PROTOBUF, 'syntax = "proto3"; message M { int64 id = 1; }'))
    assert message.decode(message.from_json_text(f'{{"id": {integer}.0}}'.encode())).id == integer
    with pytest.raises(SchemaMismatch, match="amount: the decimal has more than 18 digits after"):
        avro.from_json_text(b'{"amount": {"bytes": 0.1234567890123456789}, "id": 1}')
