"""Parsing: what makes two schemas the same, and what is refused."""

import base64
import io
import json
import sys

import fastavro
import pytest
from google.protobuf import descriptor_pb2, struct_pb2, type_pb2

from flyq.model.errors import InvalidSchema, UsageError
from flyq.model.limits import MAX_SCHEMA_BYTES, MAX_SCHEMA_DEPTH, MAX_SCHEMA_IMPORTS
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.parsing import parse, parse_new
from flyq.schema.payloads.loading import load

AVRO, PROTOBUF, JSON = SchemaType
PROTO3 = 'syntax = "proto3"; '


def record(name, *fields, **more):
    return json.dumps({"type": "record", "name": name, "fields": list(fields), **more})


def described(descriptor):
    return base64.b64encode(descriptor.serialized_pb).decode()


@pytest.mark.parametrize(
    ("type_", "first", "second"),
    [
        (AVRO, '"string"', '{"type": "string"}'),
        (AVRO, record("a.R"), '{"fields":[],"namespace":"a","name":"R","type":"record"}'),
        (AVRO, record("a.R", aliases=["a.Old", "b.R"]), record("a.R", aliases=["b.R", "Old"])),
        (PROTOBUF, *(PROTO3 + f"message M {{}} service S {{ rpc Put(M) returns (M){end} }}" for end in (";", "{}"))),
        (JSON, '{"type": "object", "title": "T"}', '{"title":"T",\n"type":"object"}'),
        (PROTOBUF, PROTO3 + "message M { int32 a = 1; M b = 2; }", PROTO3 + "message M{.M b=2; /* c */ int32 a=1;}"),
    ],
)
def test_formatting_does_not_change_the_identity(type_, first, second):
    assert parse(Definition(type_, first)).identity == parse(Definition(type_, second)).identity


@pytest.mark.parametrize(
    ("type_", "first", "second"),
    [
        (AVRO, *(record("R", {"name": "a", "type": "int", "default": value}) for value in (1, 2))),
        (AVRO, record("R", doc="one"), record("R", doc="two")),
        (AVRO, '"long"', '{"type": "long", "logicalType": "timestamp-millis"}'),
        (AVRO, record("a.R", aliases=["Old"]), record("a.R", aliases=["b.Old"])),
        (AVRO, *(record("R", {"name": "a", "type": "int", "order": order}) for order in ("ascending", "ignore"))),
        (JSON, '{"title": "A"}', '{"title": "B"}'),
        (PROTOBUF, PROTO3 + "message A {} message B {}", PROTO3 + "message B {} message A {}"),
        (PROTOBUF, PROTO3 + "message A { int32 a = 1; }", PROTO3 + 'message A { int32 a = 1 [json_name = "b"]; }'),
    ],
)
def test_any_other_difference_does(type_, first, second):
    assert parse(Definition(type_, first)).identity != parse(Definition(type_, second)).identity


@pytest.mark.parametrize(
    ("type_", "text", "name", "versions"),
    [
        (AVRO, '["null", "A"]', "A", [record("A"), record("A", {"name": "a", "type": "int"})]),
        (JSON, '{"$ref": "a.json"}', "a.json", ['{"type": "string"}', '{"type": "null"}']),
        (PROTOBUF, PROTO3 + 'import "a.proto";', "a.proto", [PROTO3, PROTO3 + "message A {}"]),
    ],
)
def test_references_are_part_of_the_identity_and_are_required(type_, text, name, versions):
    assert len({parse(Definition(type_, text, ((name, each),))).identity for each in versions}) == 2
    with pytest.raises(InvalidSchema, match=name):
        parse_new(Definition(type_, text))


def test_an_avro_schema_includes_the_types_that_it_refers_to():
    imports = (
        ("any name", record("Money", {"name": "cents", "type": "long"})),
        ("shop.Line", record("shop.Line", {"name": "next", "type": ["null", "Line"]})),
    )
    text = record("Order", {"name": "a", "type": "Money"}, {"name": "b", "type": ["Money", "shop.Line"]})
    schema = parse_new(Definition(AVRO, f'["null", {text}]', imports)).parsed
    value, output = {"a": {"cents": 5}, "b": {"next": {"next": None}}}, io.BytesIO()
    fastavro.schemaless_writer(output, schema, value)
    assert fastavro.schemaless_reader(io.BytesIO(output.getvalue()), schema) == value


@pytest.mark.parametrize(
    "text", [record("R", {"name": "a", "type": "int", "default": "x"}), record("my-record"), '["int", "int"]']
)
def test_a_faulty_avro_schema_can_be_read_but_not_registered(text):
    assert parse(Definition(AVRO, text)).parsed
    with pytest.raises(InvalidSchema, match="not valid Avro"):
        parse_new(Definition(AVRO, text))


@pytest.mark.parametrize(
    ("type_", "text", "message"),
    [
        *[(type_, " ", "empty") for type_ in SchemaType],
        *[(type_, " " * MAX_SCHEMA_BYTES + "1", "the limit is") for type_ in SchemaType],
        *[(type_, '"\ud800"', "not Unicode") for type_ in SchemaType],
        *[(type_, "[" * n + "]" * n, "nested") for type_ in (AVRO, JSON) for n in (MAX_SCHEMA_DEPTH + 1, 100_000)],
        *[(AVRO, text, "Avro") for text in ("1", "null", "{}", '{"type": "record"}', '{"type": []}', '"text"')],
        (AVRO, '{"type": "record", "name": "R", "fields": [1]}', "Avro"),
        (AVRO, '{"type": "x", "__fastavro_parsed": true, "__named_schemas": {}}', "Avro"),
        (AVRO, "{", "not JSON"),
        (JSON, '"string"', "an object"),
        (JSON, '{"properties": {"a": {"type": "text"}}}', "/properties/a/type"),
        (JSON, '{"$schema": "urn:unknown"}', "JSON Schema"),
        (PROTOBUF, PROTO3 + "message M { Unknown a = 1; }", '"Unknown" is not defined'),
        (PROTOBUF, PROTO3 + "message M { int32 a = 1; int32 b = 1; }", "already been used"),
        (PROTOBUF, PROTO3 + "message M {" * 5_000, "Protobuf"),
        (PROTOBUF, "message", "neither Protobuf text"),
        (PROTOBUF, base64.b64encode(b"\x22\x03\x0a\x01M" * 2).decode(), "not valid Protobuf"),
    ],
    ids=lambda value: ascii(value[-30:]),
)
def test_a_malformed_schema_is_refused_with_its_cause(type_, text, message, capfd):
    with pytest.raises(InvalidSchema, match=message):
        parse_new(Definition(type_, text))
    assert capfd.readouterr() == ("", "")


def test_the_number_of_references_is_limited():
    with pytest.raises(InvalidSchema, match="the limit is"):
        parse(Definition(JSON, "{}", tuple((str(n), "{}") for n in range(MAX_SCHEMA_IMPORTS + 1))))


def test_a_reference_reads_and_writes_no_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.json").write_text("{}")
    (tmp_path / "a.proto").write_text(PROTO3)
    for target in ("a.json", (tmp_path / "a.json").as_uri()):
        with pytest.raises(InvalidSchema, match="not among the schema's references"):
            parse_new(Definition(JSON, json.dumps({"$ref": target})))
    for target in ("a.proto", tmp_path / "a.proto", "google/type/date_pb2.py"):
        with pytest.raises(InvalidSchema, match="not found"):
            parse_new(Definition(PROTOBUF, f'{PROTO3}import "{target}";'))
    for name in (str(tmp_path / "b.proto"), f"../../..{tmp_path}/b.proto", "", "x" * 300):
        with pytest.raises(InvalidSchema, match="import path"):
            parse(Definition(PROTOBUF, PROTO3, ((name, PROTO3),)))
    assert not (tmp_path / "b.proto").exists()
    for names in (("a", "a/b"), ("a/b", "a")):
        with pytest.raises(InvalidSchema, match="both a file and a directory"):
            parse(Definition(PROTOBUF, PROTO3, tuple((name, PROTO3) for name in names)))


@pytest.mark.parametrize(
    "name", ["a.json", "./a.json", "../b/a.json", "https://schemas.example/a.json", "urn:a", "ä b"]
)
@pytest.mark.parametrize("root", [{}, {"$id": "https://schemas.example/x/root.json"}])
def test_a_json_reference_is_found_under_its_name(name, root):
    text = json.dumps({**root, "items": {"$ref": name.replace("ä b", "%C3%A4%20b")}})
    validator = parse(Definition(JSON, text, ((name, '{"type": "string"}'),))).validator
    assert (validator.is_valid(["a"]), validator.is_valid([1])) == (True, False)


EVERYTHING = """
    syntax = "proto3";
    package shop;
    import "confluent/meta.proto"; import "confluent/type/decimal.proto"; import "google/type/date.proto";
    import "google/protobuf/timestamp.proto"; import public "line.proto";
    option java_package = "com.\\"shop\\"";
    message Order {
      message First {}
      map<string, Line> lines = 4;
      message Last { enum State { option allow_alias = true; NEW = 0; OPEN = 0 [deprecated = true]; reserved 5; } }
      optional string note_text = 1 [json_name = "n", (confluent.field_meta) = { doc: "é" tags: ["a", "b"] }];
      oneof when { google.type.Date day = 2; google.protobuf.Timestamp time = 3; }
      repeated confluent.type.Decimal prices = 9;
      reserved 10 to 12, 20 to max; reserved "old";
    }
    service Shop { rpc Watch(stream Order) returns (stream Line); rpc Get(Order) returns (Line) {} }
// Message indexes: count map entries
"""
PROTO2 = r"""
    syntax = "proto2";
    message M { required bytes a = 1 [default = "\001\""]; optional string b = 2 [default = "\n"]; extensions 9; }
    extend M { optional double c = 9 [default = -inf]; }
"""
EDITION = 'edition = "2023"; message M { int32 a = 1 [features.field_presence = IMPLICIT]; reserved old; }'


@pytest.mark.parametrize("text", [EVERYTHING, PROTO2, EDITION], ids=["proto3", "proto2", "edition"])
def test_protobuf_text_and_its_descriptor_are_the_same_schema(text, capfd):
    line = PROTO3 + "package shop; message Line { string sku = 1; }"
    written = parse(Definition(PROTOBUF, text, (("line.proto", line),)))
    imports = (("line.proto", parse(Definition(PROTOBUF, line)).serialized),)
    from_descriptor = parse(Definition(PROTOBUF, written.serialized, imports))
    assert written.text == text
    assert "message " in from_descriptor.text
    assert written.identity == from_descriptor.identity
    assert written.identity == parse(Definition(PROTOBUF, from_descriptor.text, imports)).identity
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("module", [struct_pb2, type_pb2])
def test_generated_code_gives_text(module):
    assert parse(Definition(PROTOBUF, described(module.DESCRIPTOR))).text.startswith("syntax = ")


def test_a_descriptor_that_cannot_be_printed_stays_a_descriptor():
    serialized = parse(Definition(PROTOBUF, 'syntax = "proto2"; message M { optional group G = 1 {} }')).serialized
    assert parse(Definition(PROTOBUF, serialized)).text == serialized


def test_descriptors_that_import_each_other_are_refused():
    looping = base64.b64encode(descriptor_pb2.FileDescriptorProto(dependency=["a"]).SerializeToString()).decode()
    with pytest.raises(InvalidSchema, match="nested too deeply"):
        parse(Definition(PROTOBUF, looping, (("a", looping),)))


def test_a_missing_library_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "flyq.schema.formats.avro", None)
    with pytest.raises(UsageError, match=r"\[schema\]"):
        parse(Definition(AVRO, record("NeverParsedBefore")))


def test_only_checks_need_the_avro_library(monkeypatch):
    monkeypatch.delattr("flyq.schema.formats.avro_changes", raising=False)
    monkeypatch.setitem(sys.modules, "flyq.schema.formats.avro_changes", None)
    schema = parse(Definition(AVRO, record("NeverCheckedBefore")))
    with pytest.raises(UsageError, match=r"\[schema\]"):
        schema.check_new()


@pytest.mark.parametrize("line_end", ["\r", "\r\n"])
def test_a_protobuf_comment_ends_at_any_line_end(line_end):
    text = PROTO3 + "// An order\nmessage Order {}\n"
    schema = parse(Definition(PROTOBUF, text.replace("\n", line_end)))
    assert (list(schema.file.message_types_by_name), "\r\n" in schema.text) == (["Order"], line_end == "\r\n")


@pytest.mark.parametrize(
    ("type_", "text", "place"),
    [
        (AVRO, '{\n "doc": "é",\n "type": }', "line 3, column 10"),
        (JSON, '{\n "type": "string"\n\n', "line 2, column 18"),
        (PROTOBUF, PROTO3 + "\nmessage E { option\n map_entry = true; }\nmessage M { int32 = 1; }", ":4:"),
    ],
)
def test_a_syntax_error_gives_its_line(type_, text, place):
    with pytest.raises(InvalidSchema, match=place):
        parse(Definition(type_, text))


@pytest.mark.parametrize(
    "members",
    [
        "message E { option map_entry = true; string key = 1; }",
        "message E { option map_entry = true; string key = 1; string value = 2; } map<bool, M> m = 1; message N {}",
    ],
)
def test_a_malformed_map_entry_is_refused(members):
    with pytest.raises(InvalidSchema, match=r"map.entry"):
        parse_new(Definition(PROTOBUF, f"{PROTO3}message M {{ {members} }}"))


def test_the_option_of_a_map_entry_means_nothing_in_a_comment_or_a_string():
    option = "option map_entry = true;"
    text = f'syntax = "proto2"; message M {{ /* {option} */ optional string a = 1 [default = "{option}"]; }}'
    schema = parse_new(Definition(PROTOBUF, text))
    assert (schema.text, schema.file.message_types_by_name["M"].fields[0].default_value) == (text, option)


UNKNOWN_OPTIONS = """syntax = "proto2"; import "validate/validate.proto"; option (file) = { a: [1, 2] b: "];" };
message M {
  option (validate.disabled) = true;
  optional string a = 1 [(validate.rules).string = { in: ["x", "y"] }, default = "d", (other) = 1];
  optional string b = 2 [(first) = 1, (second) = 2];
}"""


@pytest.mark.parametrize(
    ("type_", "text", "payload", "value"),
    [
        (JSON, '{"properties": {"a": {"pattern": "("}}}', b'{"a":"x"}', "x"),
        (JSON, '{"$schema": "http://json-schema.org/draft-04/schema#", "required": []}', b'{"a":"x"}', "x"),
        (JSON, '{"$ref": "absent.json"}', b'{"a":"x"}', "x"),
        (PROTOBUF, UNKNOWN_OPTIONS, b"\0\x0a\x01x", "x"),
    ],
)
def test_reading_needs_only_what_the_payload_needs(type_, text, payload, value):
    assert load(Definition(type_, text)).to_json(bytes(5) + payload)["a"] == value
    with pytest.raises(InvalidSchema):
        parse_new(Definition(type_, text))


@pytest.mark.parametrize(
    "decimal",
    [
        {"type": "bytes"},
        *({"type": "bytes", "precision": 64, "scale": scale} for scale in (127, -2, "2")),
        {"type": "fixed", "name": "F", "size": 2, "precision": 9},
    ],
)
def test_an_invalid_decimal_is_its_underlying_type(decimal):
    definition = Definition(AVRO, record("R", {"name": "a", "type": ["null", decimal | {"logicalType": "decimal"}]}))
    parse_new(definition)
    assert load(definition).decode(b"\2\2x") == {"a": b"x" if decimal["type"] == "bytes" else b"\2x"}
