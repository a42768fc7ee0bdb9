"""Every spelling of a schema finds its version, and no lookup changes what a record means."""

import asyncio
import base64
import json
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import NotRegistered
from flyq.registry.jobs import Outcome
from flyq.registry.records import Record, Version, decode_batches, encode_batch
from flyq.registry.registration import Registrar
from flyq.registry.state import RegistryState
from flyq.registry.submission import Submission
from flyq.schema.definition import Definition, Reference, SchemaType
from flyq.schema.formats.compatibility import incompatibilities
from flyq.schema.formats.parsing import parse, parse_new
from flyq.schema.formats.protobuf_maps import Numbering, for_java, with_numbering
from flyq.schema.payloads.message_indexes import MessageIndexes
from tests.support.schemas.avro import varint
from tests.support.schemas.cases import definitions

pytestmark = pytest.mark.slow

AVRO, PROTOBUF, JSON = SchemaType


class Checker:
    """`SchemaChecker` without its subprocess."""

    async def parse(self, definition, *, is_new=False):
        parsed = (parse_new if is_new else parse)(definition)
        return Outcome(parsed.text, parsed.identity)

    async def incompatibilities(self, new, earlier, level):
        return incompatibilities(new, earlier, level)


class Subjects:
    def __init__(self):
        self.state = RegistryState()

    def store(self, records):
        self.state.apply(decode_batches(encode_batch(records, 0)))

    def register(self, kind, text, references=None, subject="s"):
        registrar = Registrar(self.state, Checker(), subject, Submission(text, kind, references))
        change = asyncio.run(registrar.register(self.state.next_id))
        if change.records:
            self.store(change.records)
        return change.response["id"]

    def look_up(self, kind, text, references=None):
        registrar = Registrar(self.state, Checker(), "s", Submission(text, kind, references))
        return asyncio.run(registrar.look_up(self.state.versions("s"), is_exact=False, is_top_level=False)).id


def shuffled(value, random):
    if isinstance(value, dict):
        return {key: shuffled(value[key], random) for key in random.sample(list(value), len(value))}
    return [shuffled(item, random) for item in value] if isinstance(value, list) else value


def respelled_avro(schema, random):
    """Add what Java drops."""
    if isinstance(schema, list):
        return [respelled_avro(branch, random) for branch in schema]
    if isinstance(schema, str):
        return schema if "." in schema else random.choice([schema, {"type": schema}, {"type": schema, "doc": "d"}])
    result = schema | {key: respelled_avro(schema[key], random) for key in ("items", "values") if key in schema}
    if "name" not in schema:
        return result | random.choice([{}, {"doc": "d"}, {"name": "n"}])
    extras = [{}, {"doc": None}, {"aliases": []}]
    if "fields" in schema:
        result["fields"] = [
            field | {"type": respelled_avro(field["type"], random)} | random.choice([*extras, {"order": "ascending"}])
            for field in schema["fields"]
        ]
    namespace, _, name = schema["name"].rpartition(".")
    return result | random.choice([*extras, {"name": name, "namespace": namespace}])


def as_descriptor(text):
    return base64.b64encode(parse(Definition(PROTOBUF, text)).file.serialized_pb).decode()


def in_javas_spelling(text):
    return for_java(with_numbering(text, Numbering.COUNTED)).partition("// Message indexes")[0]


def respelled_protobuf(text, random):
    """Reorder the imports and each message's fields, which have a line each, and choose a spelling."""
    lines, run = [], []
    for line in text.splitlines():
        if line.startswith(("  ", "import")):
            run.append(line)
        else:
            lines, run = [*lines, *random.sample(run, len(run)), line], []
    return random.choice([str, as_descriptor, in_javas_spelling])("\n".join(lines))


def respelled(definition, random):
    if definition.type is PROTOBUF:
        return respelled_protobuf(definition.text, random)
    document = json.loads(definition.text)
    document = respelled_avro(document, random) if definition.type is AVRO else document
    return json.dumps(shuffled(document, random), indent=random.choice([None, 2]))


@pytest.mark.parametrize("kind", SchemaType)
@settings(max_examples=25)
@given(data=st.data(), random=st.randoms(use_true_random=True))
def test_all_spellings_find_the_same_version(kind, data, random):
    definition, subjects = data.draw(definitions(kind)), Subjects()
    first, second = (respelled(definition, random) for _ in range(2))
    schema_id = subjects.register(kind, first)
    assert subjects.look_up(kind, second) == subjects.register(kind, second) == schema_id
    assert subjects.register(kind, second, subject="other") == schema_id


def test_references_may_be_reordered_or_written_out():
    def record(name, **fields):
        return {"type": "record", "name": name, "fields": [{"name": n, "type": t} for n, t in fields.items()]}

    subjects, references = Subjects(), [Reference(name, name, 1) for name in "AB"]
    for name in "AB":
        subjects.register(AVRO, json.dumps(record(name)), subject=name)
    text = json.dumps(record("R", a="A", b="B"))
    schema_id = subjects.register(AVRO, text, references)
    assert subjects.look_up(AVRO, text, references[::-1]) == schema_id
    assert subjects.register(AVRO, text, references[::-1], subject="other") == schema_id
    assert subjects.register(AVRO, json.dumps(record("R", a=record("A"), b=record("B")))) == schema_id
    with pytest.raises(NotRegistered):
        subjects.look_up(AVRO, json.dumps(record("R", a=record("A", x="int"), b=record("B"))))


def event_file(members):
    parts = (f"map<string, bool> f{n} = {n};" if m == "map" else f"message M{n} {{}}" for n, m in enumerate(members, 1))
    return f'syntax = "proto3"; message Event {{ {" ".join(parts)} }}'


WRITERS = {
    "text": (str, False),
    "descriptor": (as_descriptor, True),
    "java": (in_javas_spelling, True),
    "normalizing java": (lambda text: with_numbering(in_javas_spelling(text), Numbering.SKIPPED), False),
}
"""What each submits, and whether it counts the entries of maps."""


def written_indexes(members, counts_entries):
    counted = [(number, each) for number, each in enumerate(members, 1) if counts_entries or each != "map"]
    return {f"M{n}": b"\4\0" + varint(index) for index, (n, each) in enumerate(counted) if each != "map"}


def assert_read_as_written(definition, indexes):
    reader = MessageIndexes(parse(definition))
    assert [reader.split(prefix)[0].name for prefix in indexes.values()] == list(indexes)


MEMBERS = st.lists(st.sampled_from(["map", "message"]), min_size=2, max_size=4)


@settings(max_examples=40)
@given(MEMBERS, st.permutations(list(WRITERS)))
def test_a_nested_message_is_read_as_written_whoever_registered_first(members, order):
    subjects = Subjects()
    for spell, counts_entries in map(WRITERS.get, order):
        text, ids = spell(event_file(members)), set()
        with suppress(NotRegistered):
            ids.add(subjects.look_up(PROTOBUF, text))
        for schema_id in {*ids, subjects.register(PROTOBUF, text)}:
            assert_read_as_written(subjects.state.definition(schema_id), written_indexes(members, counts_entries))


@settings(max_examples=20)
@given(MEMBERS)
def test_a_version_from_the_previous_release_keeps_its_meaning_and_its_writers(members):
    subjects, text = Subjects(), event_file(members)
    stored = Version("s", 1, 7, text, PROTOBUF, identity="0" * 64)
    subjects.store([Record(stored.key, stored)])
    subjects.store([Record(stored.key, subjects.state.version("s", 1))])  # as a deletion or a restore does
    assert_read_as_written(subjects.state.definition(7), written_indexes(members, counts_entries=True))
    assert [version.id for version in subjects.state.with_guid(stored.guid())] == [7]
    assert subjects.register(PROTOBUF, text) == subjects.register(PROTOBUF, as_descriptor(text)) == 7
    is_shifted = written_indexes(members, True) != written_indexes(members, False)
    assert (subjects.register(PROTOBUF, in_javas_spelling(text)) != 7) is is_shifted, "Java would misread its records"
