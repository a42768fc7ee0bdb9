"""If a topic has a subject, every tool uses it or refuses, and what a tool accepts reads back equal."""

import itertools
import json
import urllib.error
import urllib.parse
import urllib.request
import uuid

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings

from flyq import sync
from flyq.broker.services.registry.follower import SchemaFollower
from flyq.model.errors import NotAvailable
from flyq.registry import decoder
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.framing import prefix
from flyq.testing import FlyqBroker
from tests.support.schemas.cases import cases
from tests.support.schemas.sample import Case, Sample

pytestmark = pytest.mark.slow

ALL = ("-o", "start", "-e")
_numbers = itertools.count()


def avro(schema):
    return Definition(SchemaType.AVRO, json.dumps(schema))


def record(name="Transfer", **fields):
    listed = [{"name": field, **(kind if "default" in kind else {"type": kind})} for field, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


TRANSFER, SWAPPED = avro(record(account="int", cents="int")), avro(record(cents="int", account="int"))


class Cluster:
    """A broker, and the tools' ways to reach it."""

    def __init__(self, address, client, flyq):
        self.address, self.client, self._flyq = address, client, flyq

    def run(self, *arguments, stdin=b""):
        return self._flyq(*arguments, "-b", self.address, stdin=stdin)

    def ok(self, *arguments, stdin=b""):
        done = self.run(*arguments, stdin=stdin)
        assert (done.code, done.err) == (0, "")
        return done.out

    def http(self, path, body=None, **query):
        url = f"http://{self.address}{path}?{urllib.parse.urlencode(query)}"
        try:
            response = urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"}))
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.load(response)

    def post(self, topic, body, **query):
        return self.http(f"/v1/topics/{topic}/records", body if isinstance(body, bytes) else encoded(body), **query)

    def register(self, subject, schema):
        status, answer = self.http(
            f"/registry/subjects/{subject}/versions", encoded({"schemaType": schema.type, "schema": schema.text})
        )
        assert status == 200, answer
        return prefix(answer["id"])

    def topic(self, key=None, value=None, partitions=1):
        """Return a new topic's name, and the prefixes of its schemas."""
        name = f"t{next(_numbers)}"
        self.client.admin.create_topics({name: {"num_partitions": partitions, "configs": {"index.secondary": "key"}}})
        schemas = {"key": key, "value": value}
        return name, *(self.register(f"{name}-{field}", schema) for field, schema in schemas.items() if schema)

    def fill(self, topic, *records):
        with self.client.producer(raise_errors=True) as producer:
            producer.send_many(topic, list(records))

    def stored(self, topic):
        return [(found.key, found.value) for batch in self.client.read(topic) for found in batch.records]


def encoded(document):
    return json.dumps(document).encode()


@pytest.fixture(scope="module")
def clients(address):
    with FlyqBroker() as other, sync.connect(address) as first, sync.connect(other.bootstrap_servers) as second:
        for number in range(3):  # so that equal schemas have different ids
            Cluster(other.bootstrap_servers, second, None).register(f"s{number}", avro(record(f"Earlier{number}")))
        yield (address, first), (other.bootstrap_servers, second)


@pytest.fixture
def here(clients, flyq):
    return Cluster(*clients[0], flyq)


@pytest.fixture
def there(clients, flyq):
    return Cluster(*clients[1], flyq)


def case(definition, *payloads):
    return Case(definition, [Sample(payload, None, None) for payload in payloads])


DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18}
EVENTS = 'syntax = "proto3"; message Charged { int64 id = 1; } message Refunded { int64 id = 1; }'
LOSSY = [
    case(avro(record(amount=DECIMAL)), b"\x10" + (1_123456789012345678).to_bytes(8)),
    case(avro([record("Charged", id="int"), record("Refunded", id="int")]), b"\0\2", b"\2\2"),
    case(Definition(SchemaType.PROTOBUF, EVENTS), b"\0\x08\1", b"\2\2\x08\1"),
    case(
        Definition(SchemaType.JSON, '{"type":"object"}'), b'{"amount":1.123456789012345678,"id":18446744073709551617}'
    ),
]


def with_examples(test):
    for each in LOSSY:
        test = example(case=each)(test)
    phases, checks = (Phase.explicit, Phase.generate), [HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
    return settings(max_examples=8, phases=phases, suppress_health_check=checks)(given(case=cases())(test))


@with_examples
def test_every_way_to_copy_a_record_keeps_it(here, there, case):
    source, old = here.topic(value=case.definition)
    target, new = there.topic(value=case.definition)
    here.fill(source, *(old + sample.payload for sample in case.samples))
    printed, dump = here.ok("consume", source, *ALL), here.ok("consume", source, *ALL, "-f", "json")
    _, page = here.http(f"/v1/topics/{source}/records")
    shown = [found["decoded"]["value"]["json"] for found in page["records"]]
    assert "".join(f"{text}\n" for text in shown).encode() == printed

    there.ok("produce", target, stdin=printed)
    there.ok("produce", target, "-f", "json", stdin=dump + encoded(page["records"][0]))
    without_bytes = [{name: item for name, item in found.items() if name != "value"} for found in page["records"]]
    for body in (dump, page, without_bytes, [{"value": text} for text in shown]):
        assert there.post(target, body)[0] == 200
    copies = [(None, new + sample.payload) for sample in case.samples]
    assert there.stored(target) == copies * 2 + copies[:1] + copies * 4

    other, _ = there.topic(value=avro(record("Other", only="int")))
    assert "is no version of subject" in there.run("produce", other, "-f", "json", stdin=dump).err
    assert there.post(other, page)[0] == 400 and there.stored(other) == []


@with_examples
def test_every_tool_means_the_same_by_a_key(here, case):
    topic, id_bytes = here.topic(key=case.definition, partitions=3)
    key = id_bytes + case.samples[-1].payload
    here.fill(topic, (key, b"secret"), (b"another", b"other"))
    _, page = here.http(f"/v1/topics/{topic}/records", key_hex=key.hex())
    typed = page["records"][0]["decoded"]["key"]["json"]
    if len(typed.encode()) > 1000:  # the limit of a lookup
        return
    assert here.ok("consume", topic, *ALL, "--key", typed) == b"secret\n"
    assert here.ok("consume", topic, "--where", f"key={typed}") == b"secret\n"
    for route, query in (("lookup", {"field": "key", "value": typed}), ("records", {"key": typed})):
        assert [found["value"] for found in here.http(f"/v1/topics/{topic}/{route}", **query)[1]["records"]] == [
            "secret"
        ]
    here.ok("produce", topic, "--key", typed, "--empty-is-null", "")
    assert here.post(topic, {"key": typed, "value": None})[0] == 200
    assert [value for stored, value in here.stored(topic) if stored == key] == [b"secret", None, None]


def refusals(cluster, topic, line):
    """Return the errors of the command and of the HTTP API."""
    before, done = cluster.stored(topic), cluster.run("produce", topic, "-f", "json", stdin=encoded(line))
    status, answer = cluster.post(topic, line)
    assert (done.code, status, cluster.stored(topic)) == (2, 400, before)
    return done.err, answer["error"]["message"]


def written(cluster, topic, line, codec=None):
    """Return the record that the command and the HTTP API both write."""
    options, query = (("--value-codec", codec), {"value_codec": codec}) if codec else ((), {})
    assert cluster.run("produce", topic, "-f", "json", *options, stdin=encoded(line)).code == 0
    assert cluster.post(topic, line, **query)[0] == 200
    first, second = cluster.stored(topic)[-2:]
    assert first == second
    return first


def without(line, *names):
    return {name: item for name, item in line.items() if name not in names}


@pytest.fixture
def dumped(here):
    topic, id_bytes = here.topic(value=TRANSFER)
    here.fill(topic, id_bytes + b"\x0e\x20")
    return topic, id_bytes, json.loads(here.ok("consume", topic, *ALL, "-f", "json"))


def test_an_edit_is_written_or_refused(here, dumped):
    topic, id_bytes, line = dumped
    assert written(here, topic, line | {"decoded_value": {"cents": 16.0, "account": 7}})[1] == id_bytes + b"\x0e\x20"
    edited = line | {"decoded_value": {"account": 7, "cents": 1}}
    for changed in (edited, without(edited, "value_schema"), line | {"value": None}, line | {"value": "{}"}):
        assert all("may have been edited" in error for error in refusals(here, topic, changed))
    assert written(here, topic, without(edited, "value"))[1] == id_bytes + b"\x0e\x02"
    assert written(here, topic, edited, "schema")[1] == id_bytes + b"\x0e\x02"
    assert (
        "not the decoded values"
        in here.run("produce", topic, "-f", "json", "--value-codec", "raw", json.dumps(edited)).err
    )


@pytest.mark.parametrize(("codec", "value"), [("json", b'{"a": 1}'), ("text", b"tea"), ("base64:b64decode", b"AAAA")])
def test_an_edit_of_another_codecs_form_is_refused(here, codec, value):
    (topic,) = here.topic()
    here.fill(topic, value)
    line = json.loads(here.ok("consume", topic, *ALL, "-f", "json", "--value-codec", codec))
    assert written(here, topic, line)[1] == value
    assert all("may have been edited" in error for error in refusals(here, topic, line | {"decoded_value": 2}))
    assert all("no schema to write" in error for error in refusals(here, topic, without(line, "value")))


def test_a_dump_is_never_read_with_another_schema(here, there, dumped):
    _, old, line = dumped
    topic, new = there.topic(value=SWAPPED)
    for unfit in (line, without(line, "value_schema"), without(line, "value_schema", "decoded_value")):
        refusals(there, topic, unfit)
    assert written(there, topic, line, "schema")[1] == new + b"\x20\x0e"
    assert written(there, topic, line, "raw")[1] == old + b"\x0e\x20"

    (plain,) = there.topic()
    assert all("lacks its schema" in error for error in refusals(there, plain, line | {"value_schema": "0" * 32}))
    elsewhere = there.register("elsewhere", TRANSFER)
    assert written(there, plain, line)[1] == elsewhere + b"\x0e\x20"


def test_a_dump_without_fingerprints_loads_where_it_reads_the_same(here, dumped):
    topic, id_bytes, line = dumped
    assert written(here, topic, without(line, "value_schema"))[1] == id_bytes + b"\x0e\x20"


def test_a_schema_named_in_a_header_is_printed_and_copied(here):
    topic, _ = here.topic(value=TRANSFER)
    guid = uuid.UUID(here.http(f"/registry/subjects/{topic}-value/versions/1")[1]["guid"])
    with here.client.producer(raise_errors=True) as producer:
        producer.send(topic, b"\x0e\x20", headers=[("__value_schema_id", b"\1" + guid.bytes)])
    assert here.ok("consume", topic, *ALL) == b'{"account":7,"cents":16}\n'
    line = json.loads(here.ok("consume", topic, *ALL, "-f", "json"))
    assert written(here, topic, line)[1] == b"\x0e\x20"
    assert all("remove that header" in error for error in refusals(here, topic, without(line, "value")))


def test_input_that_does_not_fit_is_refused_unless_it_is_raw(here):
    topic, _ = here.topic(value=TRANSFER)
    assert all("account" in error and "raw" in error for error in refusals(here, topic, {"value": {"account": "x"}}))
    assert here.run("produce", topic, '{"account": 1, "cents": 2}', "tea").code == 2 and here.stored(topic) == []
    assert written(here, topic, {"value": "tea"}, "raw") == (None, b"tea")
    assert here.post(topic, {"value": "tea"}, raw=1)[0] == 200
    assert here.post(topic, {"value": "tea"}, value_codec="avro")[0] == 400


def test_a_key_is_found_in_every_version_and_a_tombstone_misses_none(here):
    topic, first = here.topic(key=avro(record(id="int")), partitions=3)
    second = here.register(f"{topic}-key", avro(record(id="int", region={"type": "int", "default": 0})))
    here.fill(topic, *[(first + b"\x0e", b"1"), (second + b"\x0e\0", b"2"), (b'{"id": 7}', b"3")] * 2, (b"x", b"4"))
    for search in (["--where", 'key={"id": 7}'], [*ALL, "--key", '{"id": 7}']):
        assert sorted(here.ok("consume", topic, *search).split()) == [b"1", b"1", b"2", b"2", b"3", b"3"]
    assert here.ok("consume", topic, "--where", 'key={"id": 7}', "--key-codec", "raw") == b"3\n3\n"
    for order in ("newest", "oldest"):
        found, query = [], {"field": "key", "value": '{"id": 7}', "limit": 1, "order": order}
        while query:
            page = here.http(f"/v1/topics/{topic}/lookup", **query)[1]
            found += [each["value"] for each in page["records"]]
            query = page["cursor"] and query | {"cursor": page["cursor"]}
        assert sorted(found) == list("112233")
    assert "by a prefix" in here.run("consume", topic, "--where", "key={*").err
    assert here.http(f"/v1/topics/{topic}/lookup", field="key", value="{", prefix=1)[0] == 400

    assert all("might miss" in error for error in refusals(here, topic, {"key": {"id": 7}, "value": None}))
    dump = here.ok("consume", topic, *ALL, "--key", '{"id": 7}', "-f", "json").splitlines()
    keys = [without(json.loads(line), "offset", "partition", "topic") for line in dump if b"key_schema" in line]
    here.ok("produce", topic, "-f", "json", stdin=encoded([line | {"value": None} for line in keys]))
    assert {key for key, value in here.stored(topic) if value is None} == {first + b"\x0e", second + b"\x0e\0"}


@pytest.mark.parametrize("has_copy", [True, False])
def test_a_write_during_an_outage_uses_the_brokers_copy_or_fails(there, monkeypatch, has_copy):
    async def unavailable(*_):
        raise NotAvailable("no leader")

    topic, id_bytes = there.topic(value=TRANSFER)
    monkeypatch.setattr(SchemaFollower, "catch_up", unavailable)
    monkeypatch.setattr(SchemaFollower, "is_loading", not has_copy)
    monkeypatch.setattr(decoder, "_OUTAGE_SECONDS", 0)
    line = {"value": {"account": 7, "cents": 16}}
    if has_copy:
        assert written(there, topic, line)[1] == id_bytes + b"\x0e\x20"
    else:
        done = there.run("produce", topic, "-f", "json", "--timeout", "1s", stdin=encoded(line))
        assert done.code and "-codec raw" in done.err and there.post(topic, line)[0] == 503
        assert there.stored(topic) == [] and there.post(topic, line, raw=1)[0] == 200
        there.ok("produce", topic, "--key-codec", "raw", "--value-codec", "raw", "tea")


def test_defaults_cannot_make_a_request_huge(here):
    topic, _ = here.topic(value=avro(record(id="int", text={"type": "string", "default": "x" * 100_000})))
    status, answer = here.post(topic, [{"value": {"id": number}} for number in range(400)])
    assert (status, answer["error"]["name"], here.stored(topic)) == (413, "RecordTooLarge", [])


def test_encoded_input_is_refused_with_the_option_that_writes_it(here):
    topic, id_bytes = here.topic(value=TRANSFER)
    value = id_bytes + b"\x0e\x20"
    done = here.run("produce", topic, stdin=value)
    assert done.code == 2 and "--value-codec raw" in done.err and here.stored(topic) == []
    assert here.run("produce", topic, "--value-codec", "raw", stdin=value).code == 0
    assert here.stored(topic) == [(None, value)]
