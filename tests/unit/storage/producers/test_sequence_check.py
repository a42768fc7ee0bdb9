"""A leader's sequence checks on batches with a producer id (P3), rule by rule."""

from __future__ import annotations

import pytest

from flyq.model.errors import (
    DuplicateSequence,
    FencedProducer,
    FlyqError,
    OutOfOrderSequence,
    TooManyProducers,
    UnknownProducer,
)
from flyq.model.limits import PRODUCER_EXPIRY_MS
from flyq.records.header import BatchHeader
from flyq.storage.producers.evictions import EvictedProducers
from flyq.storage.producers.sequence_check import NEW, check_sequences
from flyq.storage.producers.state import SEQUENCES, ProducerTable
from tests.support.storage.batch_headers import header
from tests.support.storage.log_inspection import replicated_state


def check_batches(table: ProducerTable, *headers: BatchHeader, now_ms: int = 0) -> list[int] | None:
    return check_sequences(table, list(enumerate(headers)), now_ms)


@pytest.fixture
def table() -> ProducerTable:
    """Producer 1, epoch 2: batches of 2 records at sequences 0, 2, ... 12, offsets 100, 110, ..."""
    made = ProducerTable(limit=3)
    for n in range(7):
        made.appended(1, 2, n * 2, 1, 100 + n * 10, 0)
    return made


def test_batches_without_a_producer_are_appended(table: ProducerTable) -> None:
    assert check_batches(table, header(-1, -1)) is None
    assert check_batches(table, header(-1, -1), header(-1, -1)) is None


def test_the_next_one_is_appended(table: ProducerTable) -> None:
    assert check_batches(table, header(1, 14, 5, epoch=2)) is None
    assert check_batches(table, header(1, 14, 5, epoch=2), header(1, 19, epoch=2), header(1, 20, epoch=2)) is None


def test_one_of_the_last_five_is_a_duplicate(table: ProducerTable) -> None:
    for n in range(2, 7):
        assert check_batches(table, header(1, n * 2, 2, epoch=2)) == [100 + n * 10]


def test_older_than_the_window(table: ProducerTable) -> None:
    with pytest.raises(DuplicateSequence) as caught:
        check_batches(table, header(1, 2, 2, epoch=2))
    assert caught.value.details == {"below": 120}


@pytest.mark.parametrize(("first", "count"), [(15, 1), (16, 2), (12, 1), (12, 3), (11, 2), (3, 2), (2**30, 1)])
def test_gaps_and_overlaps_are_out_of_order(table: ProducerTable, first: int, count: int) -> None:
    with pytest.raises(OutOfOrderSequence):
        check_batches(table, header(1, first, count, epoch=2))


def test_an_older_epoch_is_fenced(table: ProducerTable) -> None:
    for first in (0, 14):
        with pytest.raises(FencedProducer) as caught:
            check_batches(table, header(1, first, 2, epoch=1))
        assert caught.value.details == {"epoch": 2}


def test_a_newer_epoch_begins_at_zero(table: ProducerTable) -> None:
    assert check_batches(table, header(1, 0, epoch=3)) is None
    with pytest.raises(OutOfOrderSequence):
        check_batches(table, header(1, 14, epoch=3))


def test_an_unknown_producer_begins_at_zero(table: ProducerTable) -> None:
    assert check_batches(table, header(5, 0)) is None
    with pytest.raises(UnknownProducer):
        check_batches(table, header(5, 1))


def test_an_expired_producer_is_unknown(table: ProducerTable) -> None:
    assert check_batches(table, header(1, 14, epoch=2), now_ms=PRODUCER_EXPIRY_MS - 1) is None
    with pytest.raises(UnknownProducer):
        check_batches(table, header(1, 14, epoch=2), now_ms=PRODUCER_EXPIRY_MS)


def test_sequences_wrap(table: ProducerTable) -> None:
    """P4."""
    table.appended(3, 0, SEQUENCES - 2, 1, 500, 0)
    assert check_batches(table, header(3, 0)) is None
    table.appended(3, 0, 0, 0, 502, 0)
    assert check_batches(table, header(3, SEQUENCES - 2, 2)) == [500], "a duplicate from before the wrap"
    with pytest.raises(DuplicateSequence):
        check_batches(table, header(3, SEQUENCES - 5, 2))
    with pytest.raises(OutOfOrderSequence):
        check_batches(table, header(3, 2))


def test_several_batches_of_a_request(table: ProducerTable) -> None:
    assert check_batches(table, header(1, 10, 2, 2), header(1, 12, 2, 2), header(1, 14, 1, 2)) == [150, 160, NEW]
    assert check_batches(table, header(1, 14, 1, 2), header(-1, -1), header(8, 0, 3), header(8, 3)) is None
    assert check_batches(table, header(-1, -1), header(1, 12, 2, 2)) == [NEW, 160]
    assert check_batches(table, header(1, 0, 2, 3), header(1, 2, 1, 3)) is None, "a new epoch within the request"


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        ([header(1, 14, 1, 2), header(1, 16, 1, 2)], OutOfOrderSequence),
        ([header(1, 14, 1, 2), header(1, 14, 1, 2)], OutOfOrderSequence),  # the same batch twice in one request
        ([header(1, 14, 1, 2), header(1, 0, 1, 1)], FencedProducer),
        ([header(1, 0, 1, 3), header(1, 14, 1, 2)], FencedProducer),
        ([header(9, 0), header(9, 2)], OutOfOrderSequence),
        ([header(9, 0), header(10, 4)], UnknownProducer),
        ([header(1, 0, 2, 2), header(1, 14, 1, 2)], DuplicateSequence),
    ],
)
def test_one_bad_batch_refuses_all(table: ProducerTable, headers: list[BatchHeader], error: type[FlyqError]) -> None:
    before = replicated_state(table)
    with pytest.raises(error):
        check_batches(table, *headers)
    assert replicated_state(table) == before


def test_producers_are_bounded(table: ProducerTable) -> None:
    """While no further eviction can be recorded, only expired producers make room."""
    table.evicted = EvictedProducers(max_pages=0)
    table.appended(2, 0, 0, 0, 200, 1000)
    assert check_batches(table, header(7, 0), now_ms=1000) is None
    with pytest.raises(TooManyProducers):
        check_batches(table, header(7, 0), header(8, 0), now_ms=1000)
    table.appended(3, 0, 0, 0, 201, 1000)
    with pytest.raises(TooManyProducers):
        check_batches(table, header(7, 0), now_ms=1000)
    assert check_batches(table, header(2, 1), now_ms=1000) is None, "those that are known go on"
    assert check_batches(table, header(7, 0), now_ms=PRODUCER_EXPIRY_MS) is None
    assert sorted(table) == [2, 3]
