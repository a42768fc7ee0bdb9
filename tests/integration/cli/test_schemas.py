"""`flyq admin schemas`, and schemas in `flyq admin apply` and `export`."""

import json
import sys

import pytest

from flyq.testing import FlyqBroker
from tests.support.manual.json_documents import check

pytestmark = pytest.mark.slow

MONEY = 'syntax = "proto3"; message Money { int64 cents = 1; }'
INVOICE = 'syntax = "proto3"; import "money.proto"; message Invoice { Money total = 1; }'


def order(**fields):
    return json.dumps({"type": "record", "name": "Order", "fields": [{"name": k, **v} for k, v in fields.items()]})


FIRST = order(id={"type": "long"})
SECOND = order(id={"type": "long"}, note={"type": "string", "default": "é"})
BREAKING = order(id={"type": "long"}, total={"type": "long"})


@pytest.fixture
def address(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = {"1.avsc": FIRST, "2.avsc": SECOND, "bad.avsc": BREAKING, "money.proto": MONEY, "invoice.proto": INVOICE}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    with FlyqBroker() as broker:
        yield broker.bootstrap_servers


@pytest.fixture
def schemas(flyq):
    def run(command, *arguments):
        done = flyq("admin", "schemas", command, *arguments, "--format", "json")
        document = json.loads(done.out)
        if [] not in (document.get("subjects"), document.get("references")):
            check(f"admin schemas {command}", document)
        return document["results"][0] if "results" in document else document

    return run


def test_register_check_show_and_delete(flyq, schemas, tmp_path):
    subject = "shop/orders-value"
    assert schemas("check", subject, "1.avsc")["result"] == "new subject"
    assert schemas("register", subject, "1.avsc")["version"] == 1
    (tmp_path / "windows.avsc").write_text(json.dumps(json.loads(FIRST), indent=4), "utf-16", newline="\r\n")
    assert schemas("register", subject, "windows.avsc")["result"] == "already registered"
    assert schemas("check", subject, "2.avsc")["result"] == "compatible"
    assert schemas("register", subject, "2.avsc", "--dry-run")["version"] == 2
    second = schemas("register", subject, "2.avsc")
    assert second["result"] == "registered"
    for command in (["check"], ["register"], ["register", "--dry-run"]):
        refused = flyq("admin", "schemas", *command, subject, "bad.avsc")
        assert refused.code == 1
        assert "field Order.total has no default" in refused.out.decode() + refused.err
    assert json.loads(flyq("admin", "schemas", "show", subject).out) == json.loads(SECOND)
    assert schemas("alter", subject, "--compatibility", "none")["previously"] == "BACKWARD"
    assert schemas("check", subject, "bad.avsc")["result"] == "compatible"
    [listed] = schemas("list", "shop")["subjects"]
    assert (listed["versions"], listed["compatibility"]) == ([1, 2], "NONE")

    assert schemas("delete", subject, "--version", 2, "--yes")["versions"] == [2]
    assert schemas("show", "--id", second["id"])["deleted"]
    refused = flyq("admin", "schemas", "delete", subject, "--permanent")
    assert "can never be decoded again. Pass --yes" in refused.err
    assert schemas("delete", subject, "--permanent", "--dry-run")["versions"] == [1, 2]
    assert schemas("list", "--deleted")["subjects"][0]["versions"] == [1, 2]
    assert schemas("delete", subject, "--permanent", "--yes")["result"] == "deleted"
    assert schemas("list", "--deleted")["subjects"] == []
    assert flyq("admin", "schemas", "delete", subject, "--yes").code != 0


def test_references_and_models(flyq, schemas, tmp_path, monkeypatch):
    assert "money.proto" in flyq("admin", "schemas", "register", "invoices-value", "invoice.proto").err
    schemas("register", "money", "money.proto")
    schemas("register", "invoices-value", "invoice.proto", "--reference", "money.proto=money")
    assert schemas("show", "invoices-value")["references"] == [
        {"name": "money.proto", "subject": "money", "version": 1}
    ]

    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "schema_models.py").write_text("import pydantic\nclass Order(pydantic.BaseModel):\n    id: int\n")
    assert "avro or json" in flyq("admin", "schemas", "check", "orders-value", "--model", "schema_models:Order").err
    schemas("register", "orders-value", "--model", "schema_models:Order", "--type", "avro")
    assert schemas("check", "orders-value", "bad.avsc")["result"] == "incompatible"


FILE = """
[schemas.invoices-value]
file = "invoice.proto"
references = { "money.proto" = "money" }
[schemas.money]
file = "money.proto"
[schemas."shop.orders-value"]
file = "1.avsc"
compatibility = "full"
"""


def test_apply_checks_what_the_registry_does_not_have_yet(flyq, schemas, tmp_path):
    def apply(text, *options):
        return flyq("admin", "apply", "-", *options, stdin=text.encode())

    assert apply(FILE, "--dry-run").out.endswith(b"would apply: 3 created, 0 changed, 0 deleted\n")
    assert schemas("list")["subjects"] == []
    assert apply(FILE, "--yes").code == 0
    assert apply(FILE) == (0, b"nothing to change\n", "")

    breaking = FILE.replace("1.avsc", "bad.avsc") + "[topics.new]"
    refused = apply(breaking, "--yes")
    assert refused.code == 2
    assert 'schemas."shop.orders-value": incompatible at level FULL' in refused.err
    assert "Order.total" in refused.err
    assert b"new" not in flyq("admin", "topics", "list").out
    assert b"compatibility: FULL -> FORWARD\n    new version: 2" in apply(breaking.replace("full", "forward"), "-y").out
    assert "the file has version 1 of 2" in apply(FILE, "--dry-run").err

    (tmp_path / "money.proto").write_text(MONEY.replace("int64", "string"))
    unchecked = FILE.replace('file = "money.proto"', 'file = "money.proto"\ncompatibility = "none"')
    assert "schemas.invoices-value: incompatible" in apply(unchecked, "--dry-run").err
    (tmp_path / "money.proto").write_text(MONEY.replace("}", "string currency = 2; }"))
    assert apply(FILE, "--yes").code == 0
    assert schemas("show", "invoices-value")["references"][0]["version"] == 2


@pytest.mark.parametrize("form", ["toml", "yaml", "json"])
def test_an_export_has_the_schemas_and_pruning_keeps_them(flyq, schemas, form):
    assert flyq("admin", "apply", "-", "-y", stdin=FILE.replace("1.avsc", "2.avsc").encode()).code == 0
    exported = flyq("admin", "export", "--format", form).out
    assert b"_schemas" not in exported
    prune = ("--prune", "topics", "--prune-unmanaged", "-y")
    assert flyq("admin", "apply", "-", *prune, stdin=exported) == (0, b"nothing to change\n", "")
    assert "never pruned" in flyq("admin", "apply", "-", "--prune", "schemas", stdin=exported).err
    with FlyqBroker() as other:
        assert flyq("admin", "apply", "-", "-y", "-b", other.bootstrap_servers, stdin=exported).code == 0
        assert flyq("admin", "export", "--format", form, "-b", other.bootstrap_servers).out == exported


def money(*fields, **defaults):
    listed = [{"name": name, "type": "long"} for name in fields]
    listed += [{"name": name, "type": "long", "default": value} for name, value in defaults.items()]
    return json.dumps({"type": "record", "name": "Money", "fields": listed})


@pytest.mark.parametrize("form", ["toml", "yaml", "json"])
def test_an_export_keeps_what_each_reference_means(flyq, tmp_path, form):
    def register(subject, schema, *more):
        (tmp_path / "new.avsc").write_text(schema)
        assert flyq("admin", "schemas", "register", subject, "new.avsc", *more).code == 0

    def shown(*arguments):
        return json.loads(flyq("admin", "schemas", "show", *arguments, "--format", "json").out)

    # The last version cannot read the referenced one, which only the versions in between allow.
    for schema in (money("cents", "old"), money("cents"), money("cents", fee=0), latest := money("cents", "fee")):
        register("money", schema)
    register("orders-value", order(total={"type": "Money"}), "--reference", "Money=money:2")
    exported = flyq("admin", "export", "--format", form).out
    assert flyq("admin", "apply", "-", "-y", stdin=exported) == (0, b"nothing to change\n", "")
    with FlyqBroker() as empty, FlyqBroker() as ahead:
        there = ("-b", empty.bootstrap_servers)
        assert flyq("admin", "apply", "-", "-y", *there, stdin=exported).code == 0
        [reference] = shown("orders-value", *there)["references"]
        referenced = shown("money", "--version", str(reference["version"]), *there)
        assert json.loads(referenced["schema"]) == json.loads(money("cents"))
        assert json.loads(shown("money", *there)["schema"]) == json.loads(latest)
        assert flyq("admin", "apply", "-", "-y", *there, stdin=exported) == (0, b"nothing to change\n", "")

        register("money", latest, "-b", ahead.bootstrap_servers)
        refused = flyq("admin", "apply", "-", "-y", "-b", ahead.bootstrap_servers, stdin=exported)
        assert refused.code == 2 and "would become its latest" in refused.err


def test_mistakes_name_their_entries(flyq):
    entries = {
        "a": ({}, "give one of"),
        "b": ({"file": "1.avsc", "model": "a:B"}, "give one of"),
        "c": ({"schema": FIRST}, "needs its type"),
        "d": ({"schema": json.loads(FIRST), "type": "avro"}, "must be text"),
        "e": ({"compatibility": "backwards"}, "BACKWARD"),
        "f": ({"file": "1.avsc", "references": {"money": {"proto": "money"}}}, "quote a name that has dots"),
        "g": ({"file": "absent.avsc"}, "absent.avsc"),
        "h": ({"schema": "{", "type": "json"}, "not JSON"),
        "i": ({"file": "1.avsc", "references": {"x": "unknown"}}, "'unknown' not found"),
        "j": ({"file": "1.avsc", "earlier": {"one": {"file": "1.avsc"}}}, "a version in earlier"),
        "k": ({"file": "1.avsc", "earlier": {"1": {"schema": FIRST}}}, "earlier.1: schema needs its type"),
        "l": ({"file": "bad.avsc", "earlier": {"1": {"file": "1.avsc"}}}, "incompatible"),
        "m": ({"compatibility": "full", "earlier": {"1": {"file": "1.avsc"}}}, "give one of"),
    }
    for name, (entry, message) in entries.items():
        done = flyq("admin", "apply", "-", "-y", stdin=json.dumps({"schemas": {name: entry}}).encode())
        assert (done.code, f"schemas.{name}: " in done.err, message in done.err) == (2, True, True), done.err
    cycle = {"schemas": {"a": {"file": "1.avsc", "references": {"x": "a"}}}}
    assert "cycle" in flyq("admin", "apply", "-", "-y", stdin=json.dumps(cycle).encode()).err


def test_an_empty_file_is_named(flyq, tmp_path):
    (path := tmp_path / "order.avsc").write_text("")
    assert f"{path} is empty" in flyq("admin", "schemas", "register", "empty", path).err
