"""Which changes of a schema are compatible. Each case is an old schema, a new one, and the reason for refusing it."""

import cProfile
import json

import pytest

from flyq.schema.definition import Compatibility, Definition, SchemaType
from flyq.schema.formats.compatibility import incompatibilities


def record(name="Order", /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, **field(value)} for key, value in fields.items()]}


def field(value):
    return {"type": value[0], **value[1]} if isinstance(value, tuple) else {"type": value}


def decimal(precision, scale):
    return {"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale}


def timestamp(unit):
    return {"type": "long", "logicalType": f"timestamp-{unit}"}


def enum(*symbols, **more):
    return {"type": "enum", "name": "State", "symbols": symbols, **more}


def check(type_, old, new, reason, imports=((), ())):
    old, new = (Definition(type_, text, each) for text, each in zip((old, new), imports, strict=True))
    backward = incompatibilities(new, {1: old}, Compatibility.BACKWARD)
    assert reason in backward[0] if reason else backward == []
    assert bool(incompatibilities(old, {1: new}, Compatibility.FORWARD)) == bool(reason)


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (record(a="int"), record(a="long", b=("int", {"default": 0})), ""),
        (record(a="int", b="int"), record(c=("int", {"aliases": ["a"]})), ""),
        (record("a.Old"), {**record("a.New"), "aliases": ["Old"]}, ""),
        (record(a=decimal(5, 2)), record(a=decimal(9, 2)), ""),
        (record(a=enum("A", "B")), record(a=enum("A", default="A")), ""),
        (record(a=["null", "Order"]), record(a=["null", "Order", "int"]), ""),
        (record(), record(total="int"), "field Order.total has no default"),
        (record(), record(state=enum("A", default="A")), "field Order.state has no default"),
        (record(a="long"), record(a="int"), "field Order.a: long cannot be read as int"),
        (record(a=["null", "int"]), record(a="int"), "field Order.a: null or int cannot be read as int"),
        (record(a=decimal(5, 2)), record(a=decimal(5, 3)), "field Order.a: bytes decimal(5, 2) cannot"),
        (record(a=decimal(9, 2)), record(a=decimal(5, 2)), "field Order.a"),
        (record(a=["null", timestamp("millis")]), record(a=["null", timestamp("micros")]), "field Order.a"),
        (record(a=enum("A", "B")), record(a=enum("A")), "field Order.a: enum State lacks B"),
        (record(a=["null", enum("A", "B")]), record(a=["null", enum("A")]), "field Order.a: enum State lacks B"),
        (*({"type": "array", "items": enum(*symbols)} for symbols in ("AB", "A")), "enum State lacks B"),
        ([record(name) for name in "ABCDEFG"], [record(name) for name in "ABCDEF"], "record G cannot be read as"),
        (record(a=["null", record("Line")]), record(a=["null", record("Line", sku="int")]), "field Line.sku"),
        (record(a="int", b="string"), record(a=("int", {"aliases": ["b"]})), "field Order.a is ambiguous"),
        (record(a="int"), record(a="int", b=("int", {"aliases": ["a"]})), "field Order.a is ambiguous"),
        (record("S"), [record("S", a="int"), {**record("T"), "aliases": ["S"]}], "field S.a has no default"),
        (record("Old"), record("New"), "record Old cannot be read as record New"),
        ("string", "int", "string cannot be read as int"),
    ],
)
def test_avro(old, new, reason):
    check(SchemaType.AVRO, json.dumps(old), json.dumps(new), reason)


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("int32 a = 1; string b = 2;", "int64 renamed = 1; bool c = 3;", ""),
        ("int32 a = 1;", "repeated int32 a = 1;", ""),
        ("int32 a = 1;", "optional int32 a = 1;", ""),
        ("optional int32 a = 1;", "", ""),
        ("int32 a = 1;", "oneof o { int32 a = 1; int32 b = 2; }", ""),
        ("oneof o { int32 a = 1; int32 b = 2; }", "oneof renamed { int32 a = 1; int32 b = 2; }", ""),
        ("map<string, int32> a = 1;", "map<string, int64> b = 1;", ""),
        ("M next = 1;", "M next = 1; int32 b = 2;", ""),
        ("int32 a = 1;", "reserved 1; string a = 2;", ""),
        ("int32 a = 1;", "int32 a = 2;", "field M.a = 2 has the number 1"),
        ("int32 a = 1;", "string a = 1;", "field M.a = 1: int32 cannot be read as string"),
        ("int64 a = 1;", "int32 a = 1;", "field M.a"),
        ("int32 a = 1;", "sint32 a = 1;", "field M.a"),
        ("bytes a = 1;", "string a = 1;", "field M.a"),
        ("repeated string a = 1;", "string a = 1;", "field M.a = 1: repeated string cannot"),
        ("map<string, int32> a = 1;", "map<string, float> a = 1;", "field M.AEntry.value"),
        ("message N {} N a = 1;", "message N {} M a = 1;", "field M.a = 1: M.N cannot be read as M"),
        ("enum E { A = 0; B = 1; } E e = 1;", "enum E { A = 0; RENAMED = 1; C = 2; } E e = 1;", ""),
        ("enum E { A = 0; B = 1; } E e = 1;", "enum E { A = 0; C = 1; B = 2; } E e = 1;", "enum value M.E.B = 2 has"),
        ("enum E { A = 0; B = 1; } E e = 1;", "enum F { B = 0; A = 1; } F e = 1;", "enum value M.F.A = 1 has"),
        ("enum E { A = 0; B = 1; }", "enum E { A = 0; B = 2; }", "enum value M.E.B = 2 has the number 1"),
        ("message N {}", "", "message M.N is missing"),
        (
            "int32 a = 1; int32 b = 2;",
            "oneof o { int32 a = 1; int32 b = 2; }",
            "oneof M.o keeps one of the fields a, b",
        ),
        ("oneof o { int32 a = 1; int32 b = 2; }", "oneof o { int32 a = 1; }", "field M.b is missing"),
    ],
)
def test_protobuf(old, new, reason):
    check(SchemaType.PROTOBUF, *(f'syntax = "proto3"; message M {{ {each} }}' for each in (old, new)), reason)


def test_protobuf_packages_required_fields_and_imported_messages():
    proto2 = 'syntax = "proto2"; '
    check(SchemaType.PROTOBUF, proto2 + "package a;", proto2 + "package b;", "the package is 'b'")
    check(SchemaType.PROTOBUF, proto2 + "message M {}", proto2 + "message M { required bool a = 1; }", "M.a = 1 is req")
    text = proto2 + 'import "n.proto"; message M { optional N n = 1; }'
    imports = [(("n.proto", f"{proto2}message N {{ optional {type_} a = 1; }}"),) for type_ in ("bool", "float")]
    check(SchemaType.PROTOBUF, text, text, "field N.a = 1", imports)


STRING, INTEGER = {"type": "string"}, {"type": "integer"}


def closed(*required, **properties):
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def opened(**properties):
    return {"type": "object", "properties": properties}


def optional(definition):
    return {**closed(line={"anyOf": [{"$ref": "#/definitions/L"}, {"type": "null"}]}), "definitions": {"L": definition}}


def events(amount, *, is_named):
    branches = {"Opened": closed("kind", kind={"const": "opened"}), "Paid": closed("kind", kind={"const": "paid"})}
    branches["Paid"]["properties"]["amount"] = amount
    listed = [{"$ref": f"#/definitions/{name}"} for name in branches] if is_named else list(branches.values())
    return {"definitions": branches, "anyOf": listed}


def pair(second):
    return {"type": "array", "items": [STRING, second]}


def tree(**properties):
    return closed(children={"type": "array", "items": {"$ref": "#"}}, **properties)


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (closed("a", a=INTEGER), closed(a={"type": "number"}, b=STRING), ""),
        (opened(a=STRING, b=STRING), opened(a=STRING), ""),
        (closed(a={"enum": ["x"]}), closed(a={"enum": ["x", "y"]}), ""),
        (closed(a={**STRING, "format": "money"}), closed(a={**STRING, "format": "money"}, b=STRING), ""),
        (optional(closed()), optional(closed(sku=STRING)), ""),
        (tree(), tree(name=STRING), ""),
        (closed(a=STRING), closed("total", a=STRING, total=INTEGER), "field total is required"),
        (closed(a=STRING), closed("a", a={**STRING, "default": ""}), "field a is required"),
        (opened(a=STRING), opened(a=STRING, note=STRING), "field note has a type, but the records can have any value"),
        (closed(a=STRING, note=STRING), closed(a=STRING), "field note is not allowed"),
        (closed(a=STRING), closed(a=INTEGER), 'field a: {"type":"string"} cannot be read as {"type":"integer"}'),
        (closed(a=INTEGER), closed(a={**INTEGER, "exclusiveMinimum": 0}), "field a"),
        (closed(a={**STRING, "format": "date"}), closed(a={**STRING, "format": "date-time"}), "field a"),
        (optional(closed(sku=STRING)), optional(closed(sku=INTEGER)), "field line.sku"),
        (tree(name=STRING), tree(name=INTEGER), "name"),
        *[(events(STRING, is_named=it), events(INTEGER, is_named=it), "field amount: ") for it in (True, False)],
        (pair(closed(a=STRING)), pair(closed(a=INTEGER)), "field [1].a: "),
        (closed(a={"enum": ["x", "y", "z"]}), closed(a={"enum": ["x", "z"]}), 'field a lacks "y"'),
        (closed(a={}, b=STRING), closed(b=STRING), "field a is not allowed"),
        (opened(a=STRING), closed(a=STRING), "field * is not allowed"),
        (*({"type": "object", "additionalProperties": it} for it in (STRING, INTEGER)), "field *: "),
        ({"additionalProperties": STRING}, {"additionalProperties": STRING, "properties": {"a": INTEGER}}, "cannot"),
        ({**STRING, "pattern": r"^(a+)\1$"}, {**STRING, "pattern": r"^(a+)\1+$"}, "cannot decide"),
    ],
)
def test_json(old, new, reason):
    check(SchemaType.JSON, json.dumps(old), json.dumps(new), reason)


def test_json_references_are_compared():
    text = json.dumps(closed(line={"$ref": "line.json"}))
    lines = [(("line.json", json.dumps(each)),) for each in (closed(a=STRING), closed(a=STRING, b=STRING))]
    check(SchemaType.JSON, text, text, "", lines)
    check(SchemaType.JSON, text, text, "field line.b", lines[::-1])


@pytest.mark.parametrize(
    ("history", "accepted_by"),
    [
        (["int", "int", "long"], "NONE BACKWARD BACKWARD_TRANSITIVE"),
        (["long", "long", "int"], "NONE FORWARD FORWARD_TRANSITIVE"),
        (["string", "bytes", "bytes"], " ".join(Compatibility)),
        (["boolean", "string", "bytes"], "NONE BACKWARD FORWARD FULL"),
        (["int", "int", "string"], "NONE"),
    ],
)
def test_levels(history, accepted_by):
    *earlier, new = (Definition(SchemaType.AVRO, f'"{type_}"') for type_ in history)
    versions = dict(zip((2, 10), earlier, strict=True))
    assert " ".join(level for level in Compatibility if not incompatibilities(new, versions, level)) == accepted_by


def test_another_type_or_an_unreadable_version_is_never_compatible():
    new = Definition(SchemaType.JSON, "{}")
    assert incompatibilities(new, {}, Compatibility.FULL) == []
    assert "is AVRO" in incompatibilities(new, {1: Definition(SchemaType.AVRO, '"int"')}, Compatibility.BACKWARD)[0]
    assert "cannot decide" in incompatibilities(new, {1: Definition(SchemaType.JSON, "{")}, Compatibility.BACKWARD)[0]


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["record", "union"])
def test_the_cost_of_comparing_avro_is_linear(shape):
    def calls(width):
        """Count function calls, which unlike time do not depend on the machine."""
        old, new = (
            record(**{f"f{n}": ("int", {"default": 0}) for n in range(size)})
            if shape == "record"
            else [record(f"R{n}") for n in range(size)]
            for size in (width, width + 1)
        )
        old, new = (Definition(SchemaType.AVRO, json.dumps(each)) for each in (old, new))
        with cProfile.Profile() as profile:
            assert incompatibilities(new, {1: old}, Compatibility.BACKWARD) == []
        return sum(entry.callcount for entry in profile.getstats())

    calls(1)  # imports the libraries
    assert calls(200) < 5 * calls(50)
