"""Splitting requests by leader, merging the responses, and the encoding of forwarded requests."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.broker.native.forwarding.codec import MAX_BODY, VERSION, decode_forwarded, encode_forwarded
from flyq.broker.native.forwarding.split import (
    PartialResponse,
    check_response,
    error_response,
    group_by_leader,
    merge,
    select_partitions,
    split_by_sizes,
)
from flyq.broker.services.writes.produce_message import check_sizes, select_payload
from flyq.model import cbor
from flyq.model.errors import FlyqError, InvalidRequest, NotAvailable
from flyq.model.messages import core as m
from flyq.model.messages import log as lm
from flyq.protocol import apis
from flyq.protocol.codec import encode_message
from flyq.protocol.request import Peer, Request

leaders = st.lists(st.tuples(st.integers(1, 4), st.integers(0, 40)), min_size=1, max_size=12)


@pytest.mark.slow
@given(leaders)
@settings(deadline=None)
def test_a_produce_is_split_and_its_response_merged_losslessly(partitions: list[tuple[int, int]]) -> None:
    data = b"".join(bytes([at]) * size for at, (_, size) in enumerate(partitions))
    message = m.ProduceRequest([m.ProducePartition(7, at, size) for at, (_, size) in enumerate(partitions)])
    check_sizes(message, memoryview(data))
    pieces = group_by_leader(message.partitions, lambda topic, partition: partitions[partition][0])
    assert sorted(at for places in pieces.values() for at in places) == list(range(len(partitions)))
    responses = []
    for broker, places in pieces.items():
        part = select_partitions(message, places)
        assert [p.partition for p in part.partitions] == places
        assert all(partitions[at][0] == broker for at in places)
        payload = b"".join(select_payload(message, memoryview(data), places))
        assert payload == b"".join(bytes([at]) * partitions[at][1] for at in places)
        responses.append(
            (places, PartialResponse([m.ProduceResult(topic_id=7, partition=at, base_offset=at) for at in places]))
        )
    response: Any = merge(apis.PRODUCE, len(partitions), responses)[0]
    assert [r.base_offset for r in response.partitions] == list(range(len(partitions)))


@pytest.mark.slow
@given(leaders, st.integers(1, 9))
@settings(deadline=None)
def test_a_fetch_payload_lies_in_the_order_of_the_results(partitions: list[tuple[int, int]], chunk: int) -> None:
    message = m.FetchRequest([m.FetchPartition(7, at) for at in range(len(partitions))])
    pieces = group_by_leader(message.partitions, lambda topic, partition: partitions[partition][0])
    responses = []
    for places in pieces.values():
        data = b"".join(bytes([at]) * partitions[at][1] for at in places)
        buffers = [data[i : i + chunk] for i in range(0, len(data), chunk)]
        results = [m.FetchResult(topic_id=7, partition=at, size=partitions[at][1]) for at in places]
        partial_response = PartialResponse(results, buffers)
        assert check_response(apis.FETCH, message, places, partial_response, 2) is partial_response
        responses.append((places, partial_response))
    response, payload = merge(apis.FETCH, len(partitions), responses)
    assert b"".join(payload) == b"".join(bytes([at]) * size for at, (_, size) in enumerate(partitions))
    assert [r.partition for r in response.partitions] == list(range(len(partitions)))  # type: ignore[attr-defined]


def test_buffers_stay_whole_where_they_can() -> None:
    one, two = b"aaaa", b"bbbbbb"
    runs = split_by_sizes([one, two], [4, 2, 4])
    assert runs[0][0] is one and [b"".join(run) for run in runs] == [b"aaaa", b"bb", b"bbbb"]


@pytest.mark.parametrize(
    "partial_response",
    [
        PartialResponse([]),
        PartialResponse([m.FetchResult(topic_id=7, partition=1), m.FetchResult(topic_id=7, partition=0)]),
        PartialResponse(
            [m.FetchResult(topic_id=7, partition=0, size=3), m.FetchResult(topic_id=7, partition=1)], (b"ab",)
        ),
        PartialResponse([m.FetchResult(topic_id=8, partition=0), m.FetchResult(topic_id=7, partition=1)]),
    ],
)
def test_a_mismatched_response_is_rejected(partial_response: PartialResponse) -> None:
    message = m.FetchRequest([m.FetchPartition(7, 0), m.FetchPartition(7, 1)])
    checked = check_response(apis.FETCH, message, [0, 1], partial_response, 3)
    assert [(r.partition, r.error) for r in checked.results] == [(0, NotAvailable.code), (1, NotAvailable.code)]
    assert "broker 3" in checked.results[0].message


def test_sizes_that_disagree_are_reported() -> None:
    with pytest.raises(InvalidRequest, match="add up to 5"):
        check_sizes(m.ProduceRequest([m.ProducePartition(1, 0, 5)]), memoryview(b"1234"))


def test_a_failure_applies_to_each_partition() -> None:
    message = lm.DeleteRecordsRequest([lm.DeleteRecordsPartition(1, n) for n in range(3)])
    checked = error_response(apis.DELETE_RECORDS, message, [0, 2], NotAvailable("gone"))
    assert [(r.topic_id, r.partition, r.message) for r in checked.results] == [(1, 0, "gone"), (1, 2, "gone")]


# -- the codec --------------------------------------------------------------------------------------------


def request(message: m.Message, peer: Peer | None = None) -> Request:
    return Request(apis.PRODUCE, 1, 9, message, memoryview(b""), peer or Peer("1.2.3.4:5", "h", 1, "scram:ann", "shop"))


def test_a_forwarded_request_keeps_its_principal_and_is_not_forwarded_again() -> None:
    message = m.ProduceRequest([m.ProducePartition(1, 2, 3, 4)], 1, 500)
    found = decode_forwarded(encode_forwarded(request(message), message, fetch_id=5, cancel_fetch_id=6, wait_only=True))
    assert found.message == message and found.api is apis.PRODUCE
    assert (found.peer.principal, found.peer.client_id, found.peer.remote) == ("scram:ann", "shop", "1.2.3.4:5")
    assert not found.peer.forward
    assert (found.fetch_id, found.cancel_fetch_id, found.wait_only) == (5, 6, True)


@given(st.binary(max_size=200))
@settings(deadline=None)
def test_any_bytes_are_a_request_or_a_typed_error(data: bytes) -> None:
    try:
        decode_forwarded(data)
    except FlyqError:
        return


@given(st.integers(0, 9), st.integers(0, 200), st.integers(0, 300))
@settings(deadline=None)
def test_a_damaged_request_is_a_typed_error(kind: int, at: int, value: int) -> None:
    message = m.ProduceRequest([m.ProducePartition(1, 2, 3, 4)], 1, 500)
    body = bytearray(encode_forwarded(request(message), message))
    body[at % len(body)] = value % 256
    try:
        decode_forwarded(bytes(body[: len(body) - kind]))
    except FlyqError:
        return


@pytest.mark.parametrize(
    "wire",
    [
        [VERSION + 1, 6, 1, "p", "", "", 0, 0, 0, b""],
        [VERSION, 999, 1, "p", "", "", 0, 0, 0, b""],
        [VERSION, 6, 9, "p", "", "", 0, 0, 0, b""],
        [VERSION, 6, 1, "p", "", "", 0, 0, 4, encode_message(m.ProduceRequest([]))],
        [VERSION, 6, 1, "p" * 600, "", "", 0, 0, 0, encode_message(m.ProduceRequest([]))],
        [VERSION, 6, 1, "p", "", "", -1, 0, 0, encode_message(m.ProduceRequest([]))],
        [VERSION, 6, 1, "p", "", "", 0, 0, 0, "text"],
        [VERSION, 6, 1, "p", "", "", 0, 0, 0],
        {"version": VERSION},
    ],
)
def test_invalid_requests(wire: Any) -> None:
    with pytest.raises(FlyqError):
        decode_forwarded(cbor.encode(wire))


def test_a_body_that_is_too_large_is_not_decoded() -> None:
    with pytest.raises(InvalidRequest, match="the limit is"):
        decode_forwarded(bytes(MAX_BODY + 1))
