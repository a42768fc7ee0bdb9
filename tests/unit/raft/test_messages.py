"""Raft messages round-trip, and invalid bytes raise a typed error."""

from __future__ import annotations

import struct
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model import cbor
from flyq.model.errors import MalformedFrame
from flyq.model.limits import MAX_COMMAND_BYTES, MAX_RAFT_MESSAGE, RAFT_BATCH_BYTES, RAFT_BATCH_ENTRIES
from flyq.raft.journal_format import Entry
from flyq.raft.messages import (
    Append,
    AppendReply,
    Hello,
    Message,
    RejoinDemand,
    SnapshotChunk,
    SnapshotReply,
    TermQuery,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    decode,
    encode,
)

ENTRIES = (Entry(8, 2, 0, b""), Entry(9, 3, 1, b""), Entry(10, 3, 0, b"command"))
EXAMPLES: list[Message] = [
    Hello(5, "cluster", 2, 7, b"12345678", False),
    VoteRequest(5, 1, True, False, 9, 4),
    VoteReply(5, 1, False, True),
    Append(5, 7, 2, 6, 12, 10**15, ENTRIES),
    Append(5, 0, 0, 0, 0, 0),
    AppendReply(5, True, 7, 8, 9, 0, 10**15, False),
    SnapshotChunk(5, 9, 4, 100, 2**32 - 1, 50, 12, 10**15, b"piece"),
    SnapshotReply(5, 9, 0, 50, 10**15, True),
    TimeoutNow(5),
    TermQuery(5, 2**60),
    RejoinDemand(5, 7),
]


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda m: type(m).__name__)
def test_a_message_round_trips(message: Message) -> None:
    assert decode(encode(message)) == message


@pytest.mark.slow
@settings(deadline=None, max_examples=400)
@given(st.binary(max_size=200))
def test_any_bytes_are_a_message_or_a_typed_error(data: bytes) -> None:
    try:
        message = decode(data)
    except MalformedFrame:
        return
    assert decode(encode(message)) == message


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.binary(max_size=40) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=12,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.integers(0, 13), st.lists(VALUES, max_size=9))
def test_any_fields_are_a_message_or_a_typed_error(number: int, fields: list[Any]) -> None:
    try:
        head = cbor.encode([number, *fields])
        message = decode(struct.pack(">H", len(head)) + head)
    except MalformedFrame:
        return
    assert decode(encode(message)) == message


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.sampled_from(EXAMPLES), st.data())
def test_a_damaged_message_is_a_message_or_a_typed_error(message: Message, data: st.DataObject) -> None:
    damaged = bytearray(encode(message))
    at = data.draw(st.integers(0, len(damaged) - 1))
    damaged[at] = data.draw(st.integers(0, 255))
    try:
        decode(bytes(damaged))
    except MalformedFrame:
        return


def wire(**change: Any) -> bytes:
    """An append with some fields changed; `entries` are (term, kind, size, bytes)."""
    fields = {"term": 5, "prev": 7, "prev_term": 2, "commit": 6, "last": 12, "sent": 1, "count": 1}
    entries = change.pop("entries", [(3, 0, 1, b"x")])
    tail = change.pop("tail", b"")
    payload = b"".join(struct.pack(">QBI", *entry[:3]) + entry[3] for entry in entries)
    head = cbor.encode([4, *{**fields, **change}.values()])
    return struct.pack(">H", len(head)) + head + payload + tail


@pytest.mark.parametrize(
    "change",
    [
        {"entries": [(1, 0, 1, b"x")]},  # a term that falls
        {"entries": [(6, 0, 1, b"x")]},  # above the message's
        {"entries": [(3, 2, 1, b"x")]},  # an unknown kind: nothing is ever unpickled (RF11)
        {"entries": [(3, 0, 2, b"x")]},
        {"entries": [(3, 0, 0, b"x")]},
        {"entries": []},
        {"entries": [(3, 0, MAX_COMMAND_BYTES + 1, b"x" * (MAX_COMMAND_BYTES + 1))]},
        {"entries": [(3, 0, 0, b"")] * (RAFT_BATCH_ENTRIES + 1), "count": RAFT_BATCH_ENTRIES + 1, "last": 10**6},
        {"count": 2},
        {"tail": b"more"},
        {"last": 7},
        {"term": -1},
        {"term": 2**63},
        {"term": True},
        {"sent": 1.5},
        {"extra": 0},
    ],
)
def test_an_append_out_of_range_is_refused(change: dict[str, Any]) -> None:
    assert isinstance(decode(wire()), Append)
    with pytest.raises(MalformedFrame):
        decode(wire(**change))


def test_a_message_over_the_limit_is_refused_before_it_is_parsed() -> None:
    with pytest.raises(MalformedFrame, match="at most"):
        decode(bytes(MAX_RAFT_MESSAGE + 1))


def test_the_largest_messages_fit() -> None:
    command = b"x" * (RAFT_BATCH_BYTES // RAFT_BATCH_ENTRIES)
    many = tuple(Entry(i, 2**62, 1, command) for i in range(1, RAFT_BATCH_ENTRIES))
    assert len(encode(Append(2**62, 0, 0, 2**62, 2**62, 2**62, many))) < MAX_RAFT_MESSAGE
