"""Which batch of a Kafka producer may start at any sequence (P6)."""

from __future__ import annotations

import pytest

from flyq.kafka.batch_order import MAX_STREAMS, BatchOrder
from flyq.model.errors import FencedProducer, UnknownProducer
from flyq.model.limits import MAX_IDEMPOTENT_DELIVERY_MS, PRODUCER_EXPIRY_MS
from flyq.records.header import parse_header
from flyq.storage.producers.resuming import ResumingBatches
from flyq.storage.producers.sequence_check import check_sequences
from flyq.storage.producers.state import ProducerTable
from tests.support.kafka.requests import batch


def test_only_the_oldest_unacknowledged_batch_resumes_even_across_a_wrap() -> None:
    order, sequences = BatchOrder(), (2**31 - 1, 0, 1)
    for _ in range(2):
        assert [order.received(1, sequence) for sequence in sequences] == [True, False, False]
    assert order.received(2, 5)
    order.acknowledged(1, 0)
    assert not order.received(1, 2)
    order.acknowledged(1, 2)
    assert order.received(1, 3)


def test_a_producer_with_more_streams_than_fit_gets_every_retry_recognized() -> None:
    order, waiting = BatchOrder(), set(range(2 * MAX_STREAMS))
    for _ in range(40):
        for stream in sorted(waiting):
            if order.received(stream, 5) and stream in order.refused_in_epoch:
                order.acknowledged(stream, 5)
                waiting.remove(stream)
            else:
                order.refused_as_unknown(stream, 1)
            assert len(order.refused_in_epoch) <= MAX_STREAMS
    assert not waiting and not order.refused_in_epoch


def test_an_evicted_producer_resumes_once_it_cannot_be_retrying() -> None:
    table, batches = ProducerTable(limit=1), [(0, parse_header(batch(b"a", producer=(7, 0, 1))))]
    for producer_id in (7, 8):
        table.appended(producer_id, 0, 0, 0, producer_id, 0)
    with pytest.raises(FencedProducer):
        check_sequences(table, ResumingBatches(batches), MAX_IDEMPOTENT_DELIVERY_MS - 1)
    assert check_sequences(table, ResumingBatches(batches), MAX_IDEMPOTENT_DELIVERY_MS) is None
    table.expire(PRODUCER_EXPIRY_MS)
    with pytest.raises(UnknownProducer):
        check_sequences(table, batches, PRODUCER_EXPIRY_MS)
    assert check_sequences(table, ResumingBatches(batches), PRODUCER_EXPIRY_MS) is None
