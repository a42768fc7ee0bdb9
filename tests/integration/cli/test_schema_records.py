"""The commands read and write records with schemas."""

import json
import subprocess
import sys
import urllib.request

import pytest

from flyq import sync
from tests.support.commands import stop
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

ALL = ("-o", "start", "-e")
SCHEMA = ("--value-codec", "schema")
AVRO = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}
PROTO = 'syntax = "proto3"; message Order { int64 id = 1; } message Refund { string reason = 1; }'
DEFINITIONS = {"AVRO": json.dumps(AVRO), "PROTOBUF": PROTO, "JSON": '{"properties": {"id": {"type": "integer"}}}'}
UNKNOWN_ID = b"\0\x7f\0\0\0\2"


@pytest.fixture
def register(address, topic):
    def post(kind="AVRO", text=None, field="value"):
        body = json.dumps({"schemaType": kind, "schema": text or DEFINITIONS[kind]}).encode()
        url = f"http://{address}/registry/subjects/{topic}-{field}/versions"
        with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})) as answer:
            return json.load(answer)["id"].to_bytes(5)

    return post


@pytest.mark.parametrize("kind", DEFINITIONS)
def test_json_goes_in_and_comes_out(flyq, topic, register, kind):
    prefix = register(kind)
    code, _, err = flyq("produce", topic, "-p", 0, *SCHEMA, stdin=b'\xef\xbb\xbf{"id": 1}\r\n\r\n{"id": "x"}\n')
    assert code and "line 3 has a value that cannot be written" in err and "id" in err
    for command in (["consume", topic, *ALL], ["tail", topic], ["consume", topic, *ALL, *SCHEMA]):
        assert flyq(*command) == (0, b'{"id":1}\n', "")
    assert json.loads(flyq("consume", topic, *ALL, "-f", "json").out)["decoded_value"] == {"id": 1}
    assert b'value     {"id":1}' in flyq("dead-letters", "show", topic, "0:0").out
    assert json.loads(flyq("dead-letters", "list", topic, "--format", "json").out)["letters"][0]["decoded_value"]
    for raw in (["-f", "value"], ["-f", "%v"], ["--value-codec", "raw"]):
        assert flyq("consume", topic, *ALL, *raw).out.startswith(prefix)


def test_a_copy_in_json_form_keeps_the_bytes(flyq, topic, register):
    prefix = register()
    flyq("produce", topic, *SCHEMA, '{"id": 5}')
    assert flyq("produce", topic, "-f", "json", stdin=flyq("consume", topic, *ALL, "-f", "json").out).code == 0
    assert flyq("consume", topic, *ALL, "-f", "%v").out == (prefix + b"\n") * 2


def test_another_protobuf_message_is_chosen_by_name(flyq, topic, register):
    register("PROTOBUF")
    assert "it has Order, Refund" in flyq("produce", topic, *SCHEMA, "--message", "Refnud", "{}").err
    assert flyq("produce", topic, *SCHEMA, "--message", "Refund", '{"reason": "late"}').code == 0
    assert flyq("tail", topic).out == b'{"@type":"Refund","reason":"late"}\n'


def test_keys_with_a_schema_are_written_and_found(flyq, topic, register):
    assert f"subject {topic}-key has no schema" in flyq("produce", topic, "--key-codec", "schema", "-k", "a", "v").err
    register(text='"string"', field="key")
    assert flyq("produce", topic, "--key-codec", "schema", "-K", ":", "ann:1", "42:2").code == 0
    assert flyq("consume", topic, *ALL, "--key", "ann").out == b"1\n"
    assert flyq("tail", topic, "--key", "42").out == b"2\n"
    assert json.loads(flyq("dead-letters", "list", topic, "--key", "ann", "--format", "json").out)["matching"] == 1
    flyq("admin", "topics", "create", f"{topic}.out")
    assert flyq("dead-letters", "replay", topic, "--key", "ann", "--to", f"{topic}.out", "--yes").code == 0
    assert flyq("consume", f"{topic}.out", *ALL).out == b"1\n"


def test_binary_data_that_only_looks_framed_stays_as_it_is(flyq, topic, address):
    with sync.connect(address) as client, client.producer() as producer:
        producer.send_many(topic, [UNKNOWN_ID, b"plain", (UNKNOWN_ID, UNKNOWN_ID)], partition=0)
    assert flyq("consume", topic, *ALL) == (0, UNKNOWN_ID + b"\nplain\n" + UNKNOWN_ID + b"\n", "")
    assert "the registry has no schema" in flyq("consume", topic, *ALL, "--key", "ann").err
    code, out, err = flyq("consume", topic, *ALL, *SCHEMA)
    assert code and not out and "--skip-corrupt" in err


def test_a_search_finds_framed_json_and_reports_what_it_cannot_decode(flyq, address, topic, register):
    register("JSON")
    assert flyq("admin", "topics", "alter", topic, "-c", "index.secondary=json:id").code == 0
    flyq("produce", topic, *SCHEMA, '{"id": 42}')
    _, out, err = flyq("consume", topic, "--where", "json.id=42")
    assert (out, err) == (b'{"id":42}\n', "")
    with sync.connect(address) as client, client.producer() as producer:
        producer.send(topic, UNKNOWN_ID)
    _, out, err = flyq("consume", topic, "--where", "json.id=42")
    assert out == b'{"id":42}\n' and err.count("flyq: warning: the lookup by json:id may miss records") == 1


def test_a_schema_that_is_fetched_within_the_input_repeats_no_record(flyq, topic, register):
    register()
    flyq("produce", topic, "-p", 0, '{"id": 1}')
    old = flyq("consume", topic, *ALL, "-f", "json").out
    register(text=json.dumps(AVRO | {"fields": [*AVRO["fields"], {"name": "size", "type": "long", "default": 0}]}))
    new = json.dumps({"partition": 0, "value": '{"id": 2}'}).encode() + b"\n"
    assert flyq("produce", topic, "-p", 0, "-f", "json", stdin=new + old + new)[0] == 0
    assert [json.loads(line)["id"] for line in flyq("consume", topic, *ALL).out.splitlines()] == [1, 2, 1, 2]


def test_a_command_without_framed_records_imports_no_library(flyq, topic, shell):
    flyq("produce", topic, "plain")
    command = [sys.executable, "-X", "importtime", "-m", "flyq", "consume", topic, *ALL]
    imports = subprocess.run(command, env=shell, capture_output=True, text=True, check=True).stderr
    assert "flyq.client.serialization" in imports
    assert not [name for name in ("avro", "protobuf", "jsonschema", "aiohttp", "client.schemas") if name in imports]


APP = """
import dataclasses, flyq

@dataclasses.dataclass
class Order:
    id: int

orders = flyq.codecs.schema(Order)

def double(record, producer):
    producer.send(record.topic + ".out", Order(2 * record.value.id))
"""


@pytest.mark.parametrize("options", [(), ("--isolate", "--max-jobs", "1")], ids=["threads", "children"])
def test_a_worker_reads_and_writes(flyq, topic, address, register, spawn, tmp_path, monkeypatch, options):
    register()
    flyq("produce", topic, "-p", 0, *SCHEMA, '{"id": 1}', '{"id": 2}')
    flyq("admin", "topics", "create", f"{topic}.out")
    (tmp_path / "shop.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    codecs = ("--value-codec", "shop:orders", "--output-value-codec", "shop:orders", "--attempts", "1")
    worker = spawn(
        "worker", "shop:double", "-t", topic, "-g", topic, "-b", address, "--concurrency", "1", *codecs, *options
    )

    def check():
        assert worker.poll() is None, worker.stderr.read()

    block_until(lambda: flyq("tail", f"{topic}.out").out == b'{"id":2}\n{"id":4}\n', check=check, pause=0.3)
    code, _, err = stop(worker)
    assert code == 0 and b"WARNING" not in err
