"""Which groups skip an addressed replay."""

import pytest

from flyq.model.dead_letters import REPLAY_HEADER, replay_headers, skips_replay

RECORD = {"topic": "orders", "timestamp": 1000, "key": b"alice", "value": b""}
HEADERS = [("trace", None), *replay_headers([b"billing", b"a b\xff"], **RECORD)]


def test_only_other_groups_skip():
    groups = b"billing", b"a b\xff", b"a", b"bill"
    assert [skips_replay(group, HEADERS, **RECORD) for group in groups] == [False, False, True, True]


@pytest.mark.parametrize(
    "change",
    [{"topic": "invoices"}, {"timestamp": 1001}, {"key": b"bob"}, {"value": None}, {"key": b"alic", "value": b"e"}],
)
def test_copied_headers_have_no_effect(change):
    assert not skips_replay(b"audit", HEADERS, **RECORD | change)


def test_the_broker_may_set_the_timestamp():
    assert skips_replay(b"audit", replay_headers([b"billing"], **RECORD | {"timestamp": None}), **RECORD)


@pytest.mark.parametrize("value", [None, b"", b" ", b"billing", b"0123456789abcdef billing"])
def test_a_malformed_header_has_no_effect(value):
    assert not skips_replay(b"audit", [(REPLAY_HEADER, value)], **RECORD)
