"""Chains of validators: order, failing closed, what the built-in ones reject."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.model.errors import InvalidConfig, RejectedByValidator
from flyq.records.builder import build_batch
from flyq.records.header import HEADER_SIZE, parse_header
from flyq.records.message import Message
from flyq.security.validation.validators import (
    RULES,
    ProducedBatch,
    ValidatorChain,
    built_in,
    chain_of,
    check_validator_names,
)


def check(names: str, *batches: bytearray) -> None:
    data = bytearray().join(batches)
    found, at = [], 0
    for batch in batches:
        found.append((at, parse_header(data, at)))
        at += len(batch)
    chain = chain_of(names)
    assert chain is not None
    chain.check("orders", data, found)


def batch(*keys: bytes | None) -> bytearray:
    return build_batch([Message(b"v", key) for key in keys], now_ms=1)


def test_no_validator_names_give_no_chain() -> None:
    assert chain_of("") is None


@pytest.mark.parametrize(
    ("names", "keys", "record"),
    [
        ("key-required", (b"a", None), 1),
        ("utf8-keys", (None, b"ok", b"\xff\xfe"), 2),
        ("key-required,utf8-keys", (b"\xff",), 0),
        ("record-count,key-required", (None,), 0),
    ],
)
def test_the_rule_and_the_record_are_named(names: str, keys: tuple[bytes | None, ...], record: int) -> None:
    with pytest.raises(RejectedByValidator) as caught:
        check(names, batch(b"fine"), batch(*keys))
    assert caught.value.details["record"] == record
    assert caught.value.details["validator"] in names


def test_good_batches_pass_all() -> None:
    check("key-required,utf8-keys,record-count", batch(b"a", "é".encode()), batch(b"b"))


@pytest.mark.parametrize("broken", [lambda topic, batch: 1 / 0, lambda topic, batch: batch.nothing])
def test_a_validator_that_breaks_rejects(broken: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RULES, "broken", lambda _: broken)
    built_in.cache_clear()
    with pytest.raises(RejectedByValidator, match="broken failed"):
        check("broken", batch(b"a"))


def test_a_validator_that_is_gone_rejects() -> None:
    with pytest.raises(RejectedByValidator, match="no-such-thing"):
        check("no-such-thing", batch(b"a"))


def test_a_body_that_cannot_be_decoded_rejects() -> None:
    data = batch(b"a")
    data[HEADER_SIZE] = 0xFF
    with pytest.raises(RejectedByValidator):
        ValidatorChain(["key-required"]).check("orders", data, [(0, parse_header(data))])


def test_an_unknown_name_suggests_the_nearest() -> None:
    check_validator_names("")
    check_validator_names("key-required,utf8-keys")
    with pytest.raises(InvalidConfig, match="key-required"):
        check_validator_names("utf8-keys,key-require")


def test_offsets_count_from_zero_and_records_are_decoded_once() -> None:
    data = batch(b"a", b"b")
    header = parse_header(data)._replace(base_offset=500)
    produced = ProducedBatch(data, header)
    assert [record.offset for record in produced.records] == [0, 1]
    assert produced.records is produced.records


def with_headers(*headers: tuple[str, bytes | None]) -> bytearray:
    return build_batch([Message(b"v", b"k", headers=[("trace", b"1")]), Message(b"v", b"k", headers=headers)], now_ms=1)


def test_a_header_may_be_required() -> None:
    check("header-required:trace", with_headers(("other", b""), ("trace", None)))
    with pytest.raises(RejectedByValidator, match=r"record 1 .* has no header trace") as caught:
        check("header-required:trace", with_headers(("tracer", b"1")))
    assert caught.value.details == {"validator": "header-required:trace", "record": 1}


def test_records_may_have_a_largest_size() -> None:
    check("record-size:16", with_headers(("trace", b"12345678")))
    with pytest.raises(RejectedByValidator, match="has 16 bytes, 15 are allowed"):
        check("record-size:15", with_headers(("trace", b"123456789")))


@pytest.mark.parametrize(
    ("rule", "says"),
    [
        ("header-required", "needs the name of a header"),
        ("record-size", "needs a size"),
        ("record-size:many", "needs a size"),
        ("key-required:yes", "takes no argument"),
        ("python", "needs a file name"),
        ("json-schema:../secret", "needs a file name"),
        ("json-shema:orders", "json-schema"),
    ],
)
def test_invalid_rules_are_refused_when_set(rule: str, says: str) -> None:
    with pytest.raises(InvalidConfig, match=says):
        check_validator_names(f"key-required,{rule}")


def test_rules_with_arguments_are_accepted() -> None:
    check_validator_names("header-required:trace-id,record-size:64KiB,json-schema:orders,python:no_cards")


def test_only_built_in_validators_run_in_the_broker() -> None:
    chains = {rules: chain_of(rules) for rules in ("key-required,record-size:9", "key-required,python:x", "plug-in")}
    assert [chain and chain.isolated for chain in chains.values()] == [False, True, True]
