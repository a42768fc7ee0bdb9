"""The names of ACLs and quotas are shown as people type them."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import astuple

from flyq.apply.file import entry_name, parse_state, state_document, toml_text
from flyq.apply.yaml_documents import yaml_text
from flyq.model.inputs.typed_names import as_typed
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.messages.security import AclInfo, QuotaInfo
from flyq.model.security import Acl, Operation, ResourceKind, resource_name

NAMES = {
    "Billing team": "Billing team",
    "café 日本 😀": "café 日本 😀",
    " a  b ": r" a  b\x20",
    "a: #b": "a: #b",
    "é\x1b[2J\x9b\u202e\u00a0\n": r"é\x1b[2J\xc2\x9b\xe2\x80\xae\xc2\xa0\x0a",
    r"a\x20b*": r"a\x5cx20b\x2a",
}


@pytest.mark.parametrize(("name", "shown"), NAMES.items())
def test_only_printable_characters_are_restored(name: str, shown: str) -> None:
    assert as_typed(resource_name(name.encode())) == shown


def test_invalid_utf_8_stays_escaped() -> None:
    assert as_typed(resource_name(b"\xff \xc3\xa9\xc3")) == r"\xff é\xc3"


@pytest.mark.parametrize("write", [toml_text, yaml_text])
def test_an_export_has_typed_names_and_reads_back(write) -> None:
    stored = [resource_name(name.encode()) for name in NAMES]
    acls = {
        Acl("User:a", Operation.DESCRIBE, kind, name, prefix)
        for name in stored
        for kind in (ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID)
        for prefix in (False, True)
    }
    quotas = {f"client:{name}": {"requests_per_second": 5} for name in stored}
    cluster = ClusterMetadata("c", configs={"index.secondary": "header:é😀"})
    cluster.acls = [AclInfo(*astuple(acl)) for acl in acls]
    cluster.quotas = [QuotaInfo(subject, limits) for subject, limits in quotas.items()]
    text = write(state_document(cluster))
    assert "client:Billing team" in text and "café 日本" in text and "header:é" in text
    assert text.replace("\n", "").isprintable()
    state = parse_state(text.encode(), "f")
    assert (set(state.acls), state.quotas, state.defaults) == (acls, quotas, cluster.configs)
    assert "Billing team" not in json.dumps(state_document(cluster, stored_names=True))


def test_mistakes_name_an_entry_as_it_was_typed() -> None:
    assert entry_name("quotas", r"client:caf\xc3\xa9\x20a") == 'quotas."client:café a"'
    assert entry_name("topics", "é\x1b\x9b") == r'topics."é\u001b\u009b"'
