"""Makes a compaction pass call its throttle once per batch, while it still maps and filters whole runs.

The simulations draw a random number in each call. Otherwise, a seed's events would depend on the length of the runs,
and therefore on the accelerator.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from flyq.records.header import iter_headers
from flyq.storage.compaction import cleaner
from flyq.storage.compaction.cleaner import CompactionPass
from flyq.storage.segment.segment import Segment


@contextmanager
def pacing_each_batch() -> Iterator[None]:
    scan_runs, on_read = cleaner.scan_runs, CompactionPass._on_read
    unreported: deque[int] = deque()

    def scan_and_record_sizes(*args: Any, **options: Any) -> Iterator[Any]:
        for found in scan_runs(*args, **options):
            unreported.clear()
            unreported.extend(header.size for _, header in iter_headers(found[-1]))
            yield found

    def report_each_batch(self: CompactionPass, segment: Segment, size: int) -> None:
        while size:
            size -= unreported[0]
            on_read(self, segment, unreported.popleft())

    with (
        patch.object(cleaner, "scan_runs", scan_and_record_sizes),
        patch.object(CompactionPass, "_on_read", report_each_batch),
    ):
        yield
