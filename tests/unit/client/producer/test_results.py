"""The outcome of a list of records."""

from __future__ import annotations

import pytest

from flyq.client.producer.batch import Batch
from flyq.client.producer.queues import Span
from flyq.client.producer.results import SendResults
from flyq.client.records import RecordMetadata
from flyq.model.errors import DeliveryTimeout, FlyqError, RecordTooLarge


def batch(partition: int, count: int, base_offset: int, error: FlyqError | None = None) -> Batch:
    made = Batch("t", partition, 0.0, 1.0)
    for timestamp in range(100, 100 + count):
        made.add(None, b"", None, timestamp, False)
    made.finish(base_offset, error)
    return made


def of(partition: int, offset: int, timestamp: int) -> RecordMetadata:
    return RecordMetadata("t", partition, offset, timestamp)


def test_records_that_went_into_one_batch() -> None:
    results = SendResults(3, [(range(3), [Span(batch(1, 5, 40), 2, 3)])])
    assert len(results) == 3 and results.first_error is None
    assert results[0] == of(1, 42, 102) and results[-1] == results[2] == of(1, 44, 104)  # without making the others
    for outside in (3, -4):
        with pytest.raises(IndexError):
            results[outside]
    assert results == [of(1, 42, 102), of(1, 43, 103), of(1, 44, 104)] == list(results)
    assert results[1:] == [of(1, 43, 103), of(1, 44, 104)] and results[-1] == of(1, 44, 104)
    assert results != [of(1, 42, 102)] and results != (of(1, 42, 102),)
    assert repr(results) == repr(list(results))


def test_indexing_results_that_span_several_batches() -> None:
    late = DeliveryTimeout("late")
    spans = [Span(batch(0, 5, 40), 3, 2), Span(batch(1, 1, -1, late), 0, 1), Span(batch(2, 4, 7), 0, 2)]
    results = SendResults(5, [(range(5), spans)])
    looks = [results[at] for at in range(5)]
    assert looks[1] == of(0, 44, 104) and isinstance(looks[2], DeliveryTimeout) and looks[3] == of(2, 7, 100)
    assert looks == list(results)


def test_results_are_in_record_order() -> None:
    late, large = DeliveryTimeout("late"), RecordTooLarge("large")
    spans = [Span(batch(0, 1, 7), 0, 1), Span(batch(0, 2, -1, late), 0, 2)]
    results = SendResults(5, [((0, 2, 4), spans), ((3,), large), (range(1, 2), [Span(batch(1, 1, 9), 0, 1)])])
    assert results[0] == of(0, 7, 100) and results[1] == of(1, 9, 100)
    assert [type(result) for result in results[2:]] == [DeliveryTimeout, RecordTooLarge, DeliveryTimeout]
    assert isinstance(results.first_error, DeliveryTimeout)


def test_the_first_error_is_that_of_the_first_record() -> None:
    large = RecordTooLarge("large")
    failed = Span(batch(0, 2, -1, DeliveryTimeout("late")), 0, 2)
    assert SendResults(3, [(range(1, 3), [failed]), ((0,), large)]).first_error is large
    assert isinstance(SendResults(3, [((2,), large), (range(2), [failed])]).first_error, DeliveryTimeout)


def test_no_records() -> None:
    results = SendResults(0, [])
    assert results == [] and not results and results.first_error is None
