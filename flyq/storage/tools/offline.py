"""Reads segment files without a broker, for the `flyq log` commands.

A path is a partition directory or one `.log` file; `partition.meta` is optional. Only `reindex` writes. Do not use
these functions on a directory that a broker has open.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, ForeignFolder, UnknownPartition
from flyq.model.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity, read_identity
from flyq.storage.log.log_state import LogState, read_state
from flyq.storage.segment.active_index import IndexJournal
from flyq.storage.segment.epochs import LeaderEpochCache
from flyq.storage.segment.index_format import (
    FOOTER_SIZE,
    OFFSET_ENTRY,
    OFFSETS,
    TIME_ENTRY,
    TIMES,
    Footer,
    IndexKind,
    decode_sealed,
)
from flyq.storage.segment.index_strategy import INDEX_STRATEGIES, Wants, index_choice
from flyq.storage.segment.scan import Damage, scan
from flyq.storage.segment.sealed_index import write_sealed
from flyq.storage.segment.segment import LOG_SUFFIX, Segment, stem_of

_MOST_INDEX_BYTES = 1 << 30
NO_PARTITION = -1
"""Offline, nobody knows what the topic has for single partitions."""


class SegmentFile(msgspec.Struct, frozen=True):
    """A log file on disk; `last` = the newest of its folder (an active one, if the log is in use)."""

    path: str
    base_offset: int
    size: int
    last: bool


class FoundBatch(msgspec.Struct, frozen=True):
    """A batch and where it stands. `data` are its bytes."""

    path: str
    position: int
    header: BatchHeader
    data: memoryview


class IndexStat(msgspec.Struct, frozen=True):
    """The index of a segment: `state` is `sealed`, `active`, `missing` or `damaged`. `size` counts both files. An
    active one does not say its strategy: `tag` is "" where it is none of the defaults."""

    state: str
    tag: str
    entries: int
    time_entries: int
    size: int


class SegmentStat(msgspec.Struct, frozen=True):
    """A segment in numbers. Timestamps are ms, -1 = none."""

    path: str
    base_offset: int
    next_offset: int
    size: int
    batches: int
    records: int
    holes: int
    largest_batch: int
    min_timestamp: int
    max_timestamp: int
    codecs: dict[int, int]
    """Codec number to batches."""
    first_epoch: int
    last_epoch: int
    index: IndexStat


class DirectoryStat(msgspec.Struct, frozen=True):
    """A partition's folder; `identity` and `state` are None where their file is missing or damaged."""

    identity: PartitionIdentity | None
    state: LogState | None
    epochs: tuple[tuple[int, int], ...]
    segments: tuple[SegmentStat, ...]


def find_segments(fs: FileSystem, path: str) -> list[SegmentFile]:
    """The log files of a folder, or the one file, oldest first. Raises `UnknownPartition` when there are none,
    `OSError`."""
    path = path.rstrip("/") or "/"
    folder, _, wanted = path.rpartition("/") if path.endswith(LOG_SUFFIX) else (path, "", "")
    folder = folder or ("/" if path.startswith("/") else ".")
    names = fs.list_dir(folder) if fs.is_dir(folder) else []
    bases = sorted(int(stem) for name in names if (stem := _stem(name)) is not None)
    found = [
        SegmentFile(file, base, fs.file_size(file), base == bases[-1])
        for base in bases
        for file in [stem_of(folder, base) + LOG_SUFFIX]
        if wanted in ("", file.rpartition("/")[2])
    ]
    if not found:
        raise UnknownPartition(f"{path} contains no log files; specify a partition directory or one of its .log files")
    return found


def iter_batches(fs: FileSystem, segment: SegmentFile, *, verify: bool = True) -> Iterator[FoundBatch]:
    """The batches of a log file up to the first that is not good. Raises `scan.Damage` there, `OSError`."""
    file = fs.open_read(segment.path)
    try:
        for position, fields, data in scan(file, 0, segment.size, segment.base_offset, verify=verify):
            yield FoundBatch(segment.path, position, BatchHeader(*fields), data)
    finally:
        file.close()


def iter_records(batch: FoundBatch) -> list[StoredRecord]:
    """The records of a batch. Raises `CorruptBatch`, `UnsupportedCodec`."""
    return decode_records(batch.data, batch.header)


# -- statistics -------------------------------------------------------------------------------------------------


def stat(fs: FileSystem, path: str) -> DirectoryStat:
    """Numbers of a folder or log file, up to the first damage of each segment. Raises as `find_segments`."""
    segments = find_segments(fs, path)
    folder = segments[0].path.rpartition("/")[0]
    try:
        identity: PartitionIdentity | None = read_identity(fs, folder)
    except ForeignFolder:
        identity = None
    epochs = load_epochs(fs, folder)
    entries = tuple((e.epoch, e.start) for e in epochs.entries) if epochs is not None else ()
    return DirectoryStat(
        identity, load_state(fs, folder), entries, tuple(stat_segment(fs, segment) for segment in segments)
    )


def stat_segment(fs: FileSystem, segment: SegmentFile) -> SegmentStat:
    """Numbers of one log file up to the first damage. Raises `OSError`."""
    batches = records = holes = largest = 0
    low = high = first_epoch = last_epoch = -1
    next_offset = segment.base_offset
    codecs: dict[int, int] = {}
    try:
        for batch in iter_batches(fs, segment, verify=False):
            header = batch.header
            batches += 1
            records += header.record_count
            holes += header.is_hole
            largest = max(largest, header.size)
            codecs[header.codec] = codecs.get(header.codec, 0) + 1
            if header.record_count:
                low = header.base_timestamp if low < 0 else min(low, header.base_timestamp)
            high = max(high, header.max_timestamp)
            first_epoch = header.leader_epoch if first_epoch < 0 else first_epoch
            last_epoch = header.leader_epoch
            next_offset = header.next_offset
    except Damage:
        pass  # `offline_verify` is there to tell
    index = stat_index(fs, segment.path.removesuffix(LOG_SUFFIX), segment.base_offset, last=segment.last)
    return SegmentStat(
        segment.path, segment.base_offset, next_offset, segment.size, batches, records, holes, largest,
        low, high, codecs, first_epoch, last_epoch, index,
    )  # fmt: skip


def stat_index(fs: FileSystem, stem: str, base_offset: int, *, last: bool) -> IndexStat:
    """What is known of the index files of a segment without its log; `last` = it may be an active one, whose index
    is still being written. Raises `OSError`."""
    paths = [stem + kind.suffix for kind in (OFFSETS, TIMES)]
    sizes = [fs.file_size(path) if fs.exists(path) else 0 for path in paths]
    found = read_index(fs, stem)
    if found is not None:
        return IndexStat("sealed", found[0].tag, len(found[1]), len(found[2]), sum(sizes))
    if not any(sizes):
        return IndexStat("missing", "", 0, 0, 0)
    if not last:
        return IndexStat("damaged", "", 0, 0, sum(sizes))
    for tag in _usual_tags():
        offsets, times = IndexJournal(fs, stem, base_offset, tag).read()
        if offsets:
            return IndexStat(
                "active", tag, len(offsets) // OFFSET_ENTRY.size, len(times) // TIME_ENTRY.size, sum(sizes)
            )
    return IndexStat("active", "", _count(fs, paths[0], OFFSETS), _count(fs, paths[1], TIMES), sum(sizes))


def _count(fs: FileSystem, path: str, kind: IndexKind) -> int:
    """Entries of a journal of an unknown strategy, which cannot be verified."""
    data = fs.read_bytes(path, limit=_MOST_INDEX_BYTES) if fs.exists(path) else b""
    whole = memoryview(data)[: len(data) // kind.entry.size * kind.entry.size]
    return sum(first != kind.check for first, _ in kind.entry.iter_unpack(whole))


# -- reindex ----------------------------------------------------------------------------------------------------


def reindex(fs: FileSystem, path: str, config: TopicConfig) -> Iterator[tuple[SegmentFile, int]]:
    """Rebuild the indexes of all sealed segments of a folder (or of one log file) by the configuration's strategy,
    one after the other; yields (segment, entries). The newest segment's index files are removed: the broker builds
    them when it starts. Raises `CorruptLog` for a damaged log, `InvalidConfig`, `OSError`, as `find_segments`."""
    choice = index_choice(config, NO_PARTITION)
    for segment in find_segments(fs, path):
        stem = segment.path.removesuffix(LOG_SUFFIX)
        folder = segment.path.rpartition("/")[0]
        if segment.last:
            for kind in (OFFSETS, TIMES):
                fs.unlink(stem + kind.suffix)
            fs.sync_dir(folder)
            yield segment, 0
            continue
        yield segment, _reindex(fs, folder, segment, choice)


def _reindex(fs: FileSystem, folder: str, segment: SegmentFile, choice: tuple[str, Wants]) -> int:
    following = [other.base_offset for other in find_segments(fs, folder) if other.base_offset > segment.base_offset]
    scratch = Segment.new_active(fs, FileCache(), folder, segment.base_offset, choice)
    scratch.size, scratch.next_offset = segment.size, following[0]
    index = scratch.built_index(choice)
    footer = Footer(segment.base_offset, scratch.next_offset, segment.size, scratch.max_timestamp, 0, 0, choice[0])
    write_sealed(fs, folder, scratch.stem, index.sealed(footer))
    return index.entries


# -- small readers ------------------------------------------------------------------------------------------------


def _stem(name: str) -> str | None:
    stem = name.removesuffix(LOG_SUFFIX)
    return stem if stem != name and len(stem) == 20 and stem.isascii() and stem.isdigit() else None


def read_index(fs: FileSystem, stem: str) -> tuple[Footer, list[tuple[int, int]], list[tuple[int, int]]] | None:
    """(footer, offset entries, time entries) of a sealed index, None unless both files are good."""
    found = []
    for kind in (OFFSETS, TIMES):
        try:
            data = fs.read_bytes(stem + kind.suffix, limit=_MOST_INDEX_BYTES)
        except FileNotFoundError:
            return None
        decoded = decode_sealed(kind, data) if len(data) >= FOOTER_SIZE else None
        if decoded is None:
            return None
        found.append((decoded[0], [(a, b) for a, b in kind.entry.iter_unpack(decoded[1])]))
    return found[0][0], found[0][1], found[1][1]


def load_epochs(fs: FileSystem, folder: str) -> LeaderEpochCache | None:
    """The epoch file, None if it is damaged."""
    try:
        return LeaderEpochCache.load(fs, folder)
    except CorruptState:
        return None


def load_state(fs: FileSystem, folder: str) -> LogState | None:
    """The state file, None if it is missing or damaged."""
    try:
        return read_state(fs, folder)
    except (FileNotFoundError, CorruptState):
        return None


def _usual_tags() -> list[str]:
    """Tags to try on an active segment's journal, which does not name its own."""
    return [index_choice(TopicConfig(index_strategy=name), NO_PARTITION)[0] for name in INDEX_STRATEGIES.names()]
