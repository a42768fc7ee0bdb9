"""The result of `send_many`. Per-record results are created on first access."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias, overload

from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.queues import Span
from flyq.client.records import RecordMetadata
from flyq.model.errors import FlyqError


class RecordLocations(NamedTuple):
    """The locations of some records: record `i` is at index `indexes[i]` of `batches[i]`."""

    batches: list[Batch]
    indexes: list[int]


SendResult: TypeAlias = RecordMetadata | FlyqError
Part: TypeAlias = tuple[Sequence[int], list[Span] | RecordLocations | FlyqError]
"""The indexes of some records in the input of `send_many`, with their batches or the error that rejected them."""


class SendResults(Sequence[SendResult]):
    """The `RecordMetadata` or error of each record given to `send_many`, in order. Equals a list of the same items."""

    __slots__ = ("_all", "_count", "_is_checked", "_parts")

    def __init__(self, count: int, parts: list[Part]) -> None:
        self._count = count
        self._parts = parts
        self._all: list[SendResult] | None = None
        self._is_checked = False  # whether the application has seen every result, or `first_error`

    @property
    def first_error(self) -> FlyqError | None:
        """The error of the first failed record, or None if all succeeded. This is faster than iterating."""
        if (error := self._peek_error()) is not None:
            iter(self)  # the application knows that the call has failed, so all its failures count as read
        return error

    def _peek_error(self) -> FlyqError | None:
        """Like `first_error`, but the failures stay unread."""
        failed = [(positions[0], outcome) for positions, outcome in self._parts if isinstance(outcome, FlyqError)]
        for positions, outcome in self._parts:
            if isinstance(outcome, list):
                span_start = 0
                for span in outcome:
                    # The records of a batch share one outcome, so checking the first is enough, unless they were
                    # moved to other batches.
                    for index in range(span.length if span.batch.moved else 1):
                        if (error := span.batch.failure(span.start + index)) is not None:
                            failed.append((positions[span_start + index], error))
                            break
                    span_start += span.length
            elif isinstance(outcome, RecordLocations) and any(
                batch.error or batch.moved for batch in set(outcome.batches)
            ):
                for position, batch, index in zip(positions, outcome.batches, outcome.indexes, strict=True):
                    if (error := batch.failure(index)) is not None:
                        failed.append((position, error))
                        break
        return min(failed, key=lambda entry: entry[0])[1] if failed else None

    def _list(self) -> list[SendResult]:
        if self._all is None:
            results: list[Any] = [None] * self._count
            for positions, outcome in self._parts:
                part_results = [outcome] * len(positions) if isinstance(outcome, FlyqError) else _results_of(outcome)
                if isinstance(positions, range):
                    results[positions.start : positions.stop] = part_results
                else:
                    for position, result in zip(positions, part_results, strict=True):
                        results[position] = result
            self._all = results
        return self._all

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, at: int) -> SendResult: ...
    @overload
    def __getitem__(self, at: slice) -> list[SendResult]: ...
    def __getitem__(self, at: int | slice) -> SendResult | list[SendResult]:
        if self._all is None and isinstance(at, int) and len(self._parts) == 1:
            spans = self._parts[0][1]
            if isinstance(spans, RecordLocations):
                return _result(spans.batches[at], spans.indexes[at])
            if isinstance(spans, list):  # the common case: get one result without building the others
                remaining = range(self._count)[at]
                for batch, start, length in spans:
                    if remaining < length:
                        return batch.results(start + remaining, 1)[0]
                    remaining -= length
        return self._list()[at]

    def __iter__(self) -> Iterator[SendResult]:
        self._is_checked = True
        return iter(self._list())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, (SendResults, list)) and self._list() == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __getstate__(self) -> tuple[None, dict[str, Any]]:
        """Pickle the results without their batches."""
        errors = [([at], result) for at, result in enumerate(self._list()) if isinstance(result, FlyqError)]
        return None, {"_all": self._all, "_count": self._count, "_is_checked": False, "_parts": errors}

    def __repr__(self) -> str:
        return repr(self._list())


def batches_of(parts: list[Part]) -> set[Batch]:
    """Return the batches that hold the records."""
    batches: set[Batch] = set()
    for _, outcome in parts:
        if isinstance(outcome, RecordLocations):
            batches.update(outcome.batches)
        elif isinstance(outcome, list):
            batches.update([span.batch for span in outcome])
    return batches


def dismiss_parts(parts: list[Part]) -> None:
    """`Delivery._dismiss` for the records of an interrupted call."""
    for _, outcome in parts:
        if isinstance(outcome, RecordLocations):
            for batch, index in zip(outcome.batches, outcome.indexes, strict=True):
                Delivery(batch, index)._dismiss()
        elif isinstance(outcome, list):
            for span in outcome:
                Delivery(span.batch, span.start).add_done_callback(partial(_read_span, span))


def _read_span(span: Span, _: Delivery) -> None:
    if span.batch.error or span.batch.moved:
        span.batch.results(span.start, span.length)


def _result(batch: Batch, index: int) -> SendResult:
    return batch.results(index, 1)[0] if batch.error or batch.moved else batch.metadata(index)


def _results_of(spans: list[Span] | RecordLocations) -> list[SendResult]:
    if isinstance(spans, RecordLocations):
        return list(map(_result, spans.batches, spans.indexes))
    if len(spans) == 1:
        return spans[0].batch.results(spans[0].start, spans[0].length)
    return [result for span in spans for result in span.batch.results(span.start, span.length)]
