"""What the registry makes of records that other registries have written."""

import json

import pytest

from flyq.model.errors import InvalidSchema
from flyq.model.messages.registry import Alteration, AlterSchemasRequest
from flyq.records.builder import BatchBuilder
from flyq.registry import changes, ids
from flyq.registry.records import CLAIM_KEY, Claim, Record, decode_batches, encode_batch
from flyq.registry.state import RegistryState
from flyq.registry.submission import MAX_ID


def state_of(*records):
    builder = BatchBuilder()
    for key, value in records:
        builder.append(
            *(it if it is None or isinstance(it, bytes) else json.dumps(it).encode() for it in (key, value)), None, 0
        )
    state = RegistryState()
    state.apply(decode_batches(builder.build()))
    return state


def schema(subject, schema_id, version=1, uses=(), **fields):
    references = [{"name": name, "subject": name, "version": 1} for name in uses] or None
    value = {"subject": subject, "version": version, "id": schema_id, "schema": subject, "references": references}
    return {"keytype": "SCHEMA", "subject": subject, "version": version, "magic": 1}, value | fields


def test_unusable_records_are_skipped():
    unusable = [(None, b"x"), (b"\xff", None), (b"[]", b"[]"), (schema("a", 1)[0], b"{}"), schema("a", 1, md5="AA==")]
    assert list(state_of(*unusable, schema("b", 2, ts=5, guid="unknown field")).subjects) == ["b"]


def test_deleting_and_clearing_a_subject():
    deleted = {"keytype": "DELETE_SUBJECT", "subject": "a", "magic": 0}, {"subject": "a", "version": 2}
    cleared = {"keytype": "CLEAR_SUBJECT", "subject": "a", "magic": 0}, {"subject": "a"}
    records = [schema("a", 10 + version, version) for version in (1, 2, 3)]
    assert [it.deleted for it in state_of(*records, deleted).versions("a", deleted=True)] == [True, True, False]
    state = state_of(*records, deleted, cleared, (records[2][0], None))
    assert (state.subjects, state.ids(), state.next_id, state.version_count, state.size) == ({}, [], 14, 0, 0)


def test_redpandas_lost_writes_and_deletions():
    (first, won), (second, lost) = schema("a", 1), schema("b", 1)
    deleted = {"keytype": "DELETE_SUBJECT", "seq": 2, "node": 0, "subject": "a", "magic": 0}, {"subject": "a"}
    state = state_of((first | {"seq": 0, "node": 0}, won), (second | {"seq": 0, "node": 1}, lost), deleted)
    assert [(it.subject, it.deleted) for it in state.uses(1)] == [("a", True)]


def test_imports_follow_those_that_they_use():
    state = state_of(schema("base", 1), schema("left", 2, uses=["base"]), schema("top", 3, uses=["left", "base"]))
    assert state.definition(3).imports == (("base", "base"), ("left", "left"))


@pytest.mark.parametrize(("uses", "message"), [("absent", "names no registered schema"), ("a", "nested more than")])
def test_a_broken_reference_is_an_error(uses, message):
    with pytest.raises(InvalidSchema, match=message):
        state_of(schema("a", 1, uses=[uses])).definition(1)


def test_copies_of_a_log_skip_to_different_ids():
    state = RegistryState()
    state.apply([Record(CLAIM_KEY, Claim(5, "here"))])
    assert ids.next_id(state, "here", is_new=False, chance=0.5) == 5
    low, high = (ids.next_id(state, "elsewhere", is_new=False, chance=chance) for chance in (0, 1))
    assert 5 + ids.MIN_SKIP == low < high - 60_000_000 < MAX_ID // 30


def test_only_the_latest_deleted_ids_are_remembered(monkeypatch):
    monkeypatch.setattr(changes, "MAX_DELETED_IDS", 2)
    state = state_of(*(schema(name, number, deleted=True) for name, number in zip("abcd", (1, 2, 3, 3), strict=True)))
    remembered = []
    for subject in "cbad":
        request = AlterSchemasRequest(Alteration.DELETE, subject=subject, permanent=True)
        state.apply(decode_batches(encode_batch(changes.alter(state, request, b"").records, 0)))
        remembered.append([it.id for it in state.deleted_ids.values()])
    assert remembered == [[], [2], [2, 1], [1, 3]]


@pytest.mark.parametrize("scope", [{}, {"subject": None}, {"subject": ":.:"}])
def test_clearing_all_subjects_frees_their_ids_for_an_import(scope):
    cleared = {"keytype": "CLEAR_SUBJECT", "magic": 0} | scope, scope
    state = state_of(schema("trial", 1, deleted=True), schema("live", 2), cleared, schema("imported", 1))
    assert (state.definition(1).text, sorted(state.subjects)) == ("imported", ["imported", "live"])


METADATA = {
    "tags": {"b": ["y", "x"], "a": ["PII"]},
    "properties": {"owner": "shop", "\uff21": "1", "\U0001f600": "2"},
    "sensitive": ["z", "owner"],
}
CHECK = {"name": "check", "doc": "d", "kind": "CONDITION", "mode": "WRITE", "type": "CEL", "tags": ["b", "a"]}
RULES = {
    "domainRules": [CHECK | {"params": {"k": "v"}, "expr": "true", "onFailure": "ERROR", "disabled": True}],
    "migrationRules": [{"name": "up", "kind": "TRANSFORM", "mode": "UPGRADE", "type": "JSONATA", "disabled": False}],
}


@pytest.mark.parametrize(
    ("fields", "guid"),
    [
        ({"metadata": {}}, "cecc02e2-232b-87f1-1b0c-aa0e70dbb74d"),
        ({"metadata": METADATA}, "1477e34a-1c51-65c7-c690-8436c004de37"),
        (
            {"references": [{"name": "A", "subject": "a", "version": 3}], "ruleSet": RULES},
            "0fbee8f0-6089-28c6-2743-5822b5d190fc",
        ),
    ],
)
def test_a_guid_is_the_one_that_confluents_client_computes(fields, guid):
    key, value = schema("a", 1)
    assert [it.id for it in state_of((key, value | {"schema": '"string"'} | fields)).with_guid(guid)] == [1]
