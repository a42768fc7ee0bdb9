"""Presents a log's internal state as values that tests can compare."""

from __future__ import annotations

import sys
from itertools import pairwise
from typing import NamedTuple

from flyq.records.isolation.aborted_ranges import _ENTRY as RANGE_ENTRY
from flyq.records.isolation.aborted_ranges import AbortedRanges
from flyq.storage.compaction.strategy import Marks
from flyq.storage.files.log_types import RecoveryReport
from flyq.storage.log.log import Log
from flyq.storage.producers.state import ProducerTable
from flyq.storage.producers.window import SeenBatch


class AbortedRange(NamedTuple):
    """The producer's transactional batches that start in [first_offset, marker_offset) are aborted."""

    producer_id: int
    first_offset: int
    marker_offset: int


def replicated_state(table: ProducerTable) -> dict[int, tuple[int, tuple[SeenBatch, ...]]]:
    """Return the epoch and window of each producer, which must be the same on every replica (I13)."""
    return {n: (state.epoch, tuple(state.batches)) for n in table if (state := table.get(n)) is not None}


def overlapping(ranges: AbortedRanges, start: int, end: int) -> list[AbortedRange]:
    """Return the ranges that include an offset in [start, end)."""
    found = []
    for producer_id, first, marker, stable in RANGE_ENTRY.iter_unpack(ranges.packed(start + 1, sys.maxsize)):
        if first < end:
            found.append(AbortedRange(producer_id, first, marker))
        if stable >= end:
            break
    return found


def aborted_ranges(log: Log, start: int, end: int) -> list[AbortedRange]:
    return overlapping(log._producer_state.transactions.aborted, start, end)


def made_repairs(report: RecoveryReport) -> bool:
    return bool(report.truncated_bytes or report.loss or report.rebuilt)


def marks_are_ordered(marks: Marks) -> bool:
    return all(a[0] < b[0] and a[1] <= b[1] for a, b in pairwise(marks))
