"""Sending records in bulk is equivalent to sending them one by one."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.client.cluster.metadata import PartitionView, TopicView
from flyq.client.partitioner import PARTITIONERS
from flyq.client.producer import bulk
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.queues import Span, TopicQueues
from flyq.client.retry import Backoff
from flyq.records.builder import record_size
from flyq.records.message import Message
from flyq.records.reader import read_records
from tests.support.clients.accumulator import put


def set_up(partitions: int, partitioner: str = "sticky-key-hash") -> tuple[Accumulator, TopicQueues]:
    acc = Accumulator(
        batch_size=1000, linger=0.01, buffer_memory=1 << 24, max_request_bytes=1 << 20, delivery_timeout=10,
        backoff=Backoff(0.1, 1, Random(1)),
    )  # fmt: skip
    view = TopicView("t", 1, (PartitionView(1, 1),) * partitions, "", 1 << 20)
    return acc, acc.topic(view, PARTITIONERS.get(partitioner)(Random(1)))


def read(span: Span) -> list[tuple[bytes | None, bytes | None, int]]:
    records = list(read_records(bytes(span.batch.seal(0))))[span.start : span.start + span.length]
    return [(r.key, r.value, r.timestamp) for r in records]


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([b"a", None, b""], (None, [b"a", None, b""])),
        ([(b"k", b"v"), (None, None)], ([b"k", None], [b"v", None])),
        ([(None, b"v")], (None, [b"v"])),
        ([Message(b"v", b"k")], ([b"k"], [b"v"])),
        ([Message(b"v")], (None, [b"v"])),
    ],
)
def test_forms(records: list[Any], expected: Any) -> None:
    columns = bulk.as_columns(records)
    assert columns is not None
    assert (columns.keys and list(columns.keys), list(columns.values)) == expected


@pytest.mark.parametrize(
    "records",
    [
        [b"a", (b"k", b"v")],
        ["text"],
        [(b"k", "text")],
        [("k", b"v")],
        [(b"k", b"v", ())],
        [(b"k",)],
        [bytearray(b"a")],
        [Message(b"v", headers=[("h", b"")])],
        [Message(b"v", timestamp=5)],
        [Message(5)],  # type: ignore[arg-type]
    ],
)
def test_inputs_that_need_the_general_path(records: list[Any]) -> None:
    assert bulk.as_columns(records) is None


plain = st.one_of(st.none(), st.binary(max_size=300))


@pytest.mark.slow
@given(st.lists(st.tuples(plain, plain), min_size=1, max_size=60))
@settings(deadline=None)
def test_sizes_are_those_of_single_records(records: list[tuple[bytes | None, bytes | None]]) -> None:
    columns = bulk.as_columns(records)
    assert columns is not None
    assert bulk.sizes_of(columns) == [record_size(key, value, None) for key, value in records]
    assert columns.size == sum(bulk.sizes_of(columns))


@pytest.mark.slow
@given(
    st.lists(st.tuples(plain, plain), min_size=1, max_size=60),
    st.integers(1, 4),
    st.sampled_from(["sticky-key-hash", "key-hash", "round-robin"]),
    st.integers(0, 3),
)
@settings(deadline=None)
def test_the_same_records_arrive_in_order(
    records: list[tuple[bytes | None, bytes | None]], partitions: int, partitioner: str, before: int
) -> None:
    acc, topic = set_up(partitions, partitioner)
    for i in range(before):
        put(acc, topic, b"x" * 100, partition=i % partitions)
    columns = bulk.as_columns(records)
    assert columns is not None
    held = acc.buffered
    groups = bulk.group_by_partition(topic, columns, None)
    found: list[Any] = [None] * len(records)
    if groups is None:
        spans = bulk.extend_sticky(acc, topic, columns, 7, 0.0)
        found = [record for span in spans for record in read(span)]
    else:
        for number, indices in groups.items():
            places = range(len(records)) if indices is None else indices
            some = columns if indices is None else bulk.pick(columns, indices)
            spans = bulk.extend(acc, topic.queues[number], some, 7, 0.0)
            assert {span.batch.partition for span in spans} == {number}
            for place, record in zip(places, [r for span in spans for r in read(span)], strict=True):
                found[place] = record
            if partitioner == "sticky-key-hash":
                for i in places:
                    key = records[i][0]
                    assert key is None or topic.partitioner.for_key(key, partitions) == number
    assert found == [(key, value, 7) for key, value in records]
    grown = acc.buffered - held
    assert grown <= bulk.buffer_space_needed(columns, topic)
    assert acc.buffered == sum(batch.size for batch in acc.unfinished())
    assert all(b.size <= topic.batch_limit or (b.count or len(b.values)) == 1 for b in acc.unfinished())


def test_a_given_partition_takes_all() -> None:
    _, topic = set_up(4)
    columns = bulk.as_columns([(b"a", b""), (b"b", b"")])
    assert columns is not None and bulk.group_by_partition(topic, columns, 2) == {2: None}


def test_values_without_keys_fill_batches_in_turn() -> None:
    acc, topic = set_up(3)
    columns = bulk.columns_of(None, [bytes(340)] * 6)
    spans = bulk.extend_sticky(acc, topic, columns, 7, 0.0)
    assert [span.length for span in spans] == [2, 2, 2]
    assert len({span.batch.partition for span in spans}) == 3


def test_a_record_larger_than_a_batch_has_one_of_its_own() -> None:
    acc, topic = set_up(1)
    columns = bulk.columns_of(None, [b"a", bytes(5000), b"b"])
    spans = bulk.extend(acc, topic.queues[0], columns, 7, 0.0)
    assert [(span.length, span.batch.count or len(span.batch.values)) for span in spans] == [(1, 1), (1, 1), (1, 1)]
    assert spans[1].batch.size == EMPTY_SIZE + record_size(None, bytes(5000), None)
