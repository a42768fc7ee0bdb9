"""Records when each sealed segment was last verified, and selects those due for a scrub (S5).

A segment is sealed once it takes no more appends. A scrub rereads it to detect corruption. The times are saved so that
scrubbing resumes after a restart. For a segment without a saved time, the file's modification time is used instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.storage.files.checked_file import read_checked, write_checked

SCRUB_FILE = "scrubbed"
_KIND = b"FQSC"  # identifies the file type
_FIELDS = 4  # per entry: topic id, partition, base offset, verification time


class SealedSegment(NamedTuple):
    """Identifies a sealed segment on this broker."""

    partition_id: PartitionId
    base_offset: int


ScrubTimes: TypeAlias = Mapping[SealedSegment, int]
"""The wall-clock time (ms) at which each segment was last verified."""


def due(times: ScrubTimes, now_ms: int, interval_ms: int) -> list[SealedSegment]:
    """Return the segments that have not been verified for `interval_ms`, most overdue first."""
    overdue = [(verified_ms, segment) for segment, verified_ms in times.items() if verified_ms + interval_ms <= now_ms]
    return [segment for _, segment in sorted(overdue)]


def write_scrub_times(fs: FileSystem, data_dir: str, times: ScrubTimes) -> None:
    """Durably replace `SCRUB_FILE` in `data_dir`. Raises `OSError`."""
    content = [
        [*segment.partition_id, segment.base_offset, verified_ms] for segment, verified_ms in sorted(times.items())
    ]
    write_checked(fs, f"{data_dir}/{SCRUB_FILE}", _KIND, content)


def read_scrub_times(fs: FileSystem, data_dir: str) -> dict[SealedSegment, int]:
    """Return the stored times, which are empty if there is no file. Raises `CorruptState`, `OSError`."""
    path = f"{data_dir}/{SCRUB_FILE}"
    try:
        content = read_checked(fs, path, _KIND)
    except FileNotFoundError:
        return {}
    times: dict[SealedSegment, int] = {}
    for entry in content if isinstance(content, list) else [None]:
        if not isinstance(entry, list) or len(entry) != _FIELDS or any(type(x) is not int or x < 0 for x in entry):
            raise CorruptState(f"{path} does not contain valid scrub times")
        times[SealedSegment(PartitionId(entry[0], entry[1]), entry[2])] = entry[3]
    return times
