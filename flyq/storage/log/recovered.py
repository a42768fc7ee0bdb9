"""What opening a log finds and gives (S4), and the check of its epochs."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from flyq.storage.files.log_types import RecoveryReport
from flyq.storage.log.log_state import LogState
from flyq.storage.producers.state import ProducerTable
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.scan import BASE, EPOCH, Fields
from flyq.storage.segment.segment import LOG_SUFFIX, Segment

_NAME_DIGITS = 20


class Recovered(msgspec.Struct):
    """A log as it was found, after repairs."""

    state: LogState
    epochs: LeaderEpochCache
    segments: tuple[Segment, ...]
    report: RecoveryReport
    producers: ProducerTable


def segment_bases(names: Iterable[str]) -> list[int]:
    """First offsets of the segments among the names in a log's folder, sorted."""
    stems = [name.removesuffix(LOG_SUFFIX) for name in names if name.endswith(LOG_SUFFIX)]
    return sorted(int(stem) for stem in stems if len(stem) == _NAME_DIGITS and stem.isascii() and stem.isdigit())


def epoch_check(epochs: LeaderEpochCache) -> Callable[[Fields], str]:
    """Every batch must have the epoch that the epoch file names for its offset (S1)."""
    known, end = UNKNOWN_EPOCH, -1

    def check(fields: Fields) -> str:
        nonlocal known, end
        if fields[BASE] >= end:
            known, end = epochs.span(fields[BASE])
        if known in (fields[EPOCH], UNKNOWN_EPOCH):
            return ""
        return f"leader epoch {fields[EPOCH]}, the epoch file has {known}"

    return check
