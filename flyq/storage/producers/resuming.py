"""Marks the batch of a producer that resumes its sequence (P6)."""

from __future__ import annotations

from flyq.records.header import BatchHeader


class ResumingBatches(list[tuple[int, BatchHeader]]):
    """A one-batch list whose type tells `check_sequences` to accept any sequence from an unknown producer (P6)."""

    __slots__ = ()
