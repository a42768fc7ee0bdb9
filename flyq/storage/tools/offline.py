"""Reads segment files without a broker, for the `flyq log` commands.

A path is a partition directory or one `.log` file; `partition.meta` is optional. Only `reindex` writes. Do not use
these functions on a directory that a broker has open.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, CorruptState, ForeignFolder, UnknownPartition
from flyq.model.settings.topic_config import TopicConfig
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
from flyq.storage.segment.index_strategy import (
    INDEX_STRATEGIES,
    Wants,
    index_strategy_or_default,
    resolve_index_strategy,
)
from flyq.storage.segment.scan import Damage, scan
from flyq.storage.segment.sealed_index import write_sealed
from flyq.storage.segment.segment import LOG_SUFFIX, Segment, stem_of

_MAX_INDEX_BYTES = 1 << 30
NO_PARTITION = -1
"""Passed to `resolve_index_strategy` so that no per-partition setting applies, because those are unknown offline."""


class SegmentFile(msgspec.Struct, frozen=True):
    """A log file. `last` is true for the newest log file in its directory, which is the active segment."""

    path: str
    base_offset: int
    size: int
    last: bool


class FoundBatch(msgspec.Struct, frozen=True):
    """A batch with its file, position and bytes."""

    path: str
    position: int
    header: BatchHeader
    data: memoryview


class IndexStat(msgspec.Struct, frozen=True):
    """Statistics of a segment's index. `state` is `sealed`, `active`, `missing` or `damaged`.

    A sealed index is complete and has a footer. An active index is a journal that is still being appended to.

    `size` is the bytes in both index files (offset and time). `tag` identifies the index strategy. An active index does
    not store its tag, so `tag` is empty unless that index matches a registered strategy with default parameters.
    """

    state: str
    tag: str
    entries: int
    time_entries: int
    size: int


class SegmentStat(msgspec.Struct, frozen=True):
    """Statistics of a segment. `holes` counts batches emptied by compaction. Timestamps are in ms, or -1 if none."""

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
    """The number of batches, by codec number."""
    first_epoch: int
    last_epoch: int
    index: IndexStat


class DirectoryStat(msgspec.Struct, frozen=True):
    """Statistics of a partition directory. `identity` and `state` are None if their file is missing or damaged."""

    identity: PartitionIdentity | None
    state: LogState | None
    epochs: tuple[tuple[int, int], ...]
    segments: tuple[SegmentStat, ...]


def find_segments(fs: FileSystem, path: str) -> list[SegmentFile]:
    """Return the log files at `path`, oldest first. Raises `OSError`, or `UnknownPartition` if there are none."""
    path = path.rstrip("/") or "/"
    directory, _, file_name = path.rpartition("/") if path.endswith(LOG_SUFFIX) else (path, "", "")
    directory = directory or ("/" if path.startswith("/") else ".")
    names = fs.list_dir(directory) if fs.is_dir(directory) else []
    bases = sorted(int(stem) for name in names if (stem := _stem(name)) is not None)
    found = [
        SegmentFile(file, base, fs.file_size(file), base == bases[-1])
        for base in bases
        for file in [stem_of(directory, base) + LOG_SUFFIX]
        if file_name in ("", file.rpartition("/")[2])
    ]
    if not found:
        raise UnknownPartition(f"{path} contains no log files; specify a partition directory or one of its .log files")
    return found


def iter_batches(fs: FileSystem, segment: SegmentFile, *, verify: bool = True) -> Iterator[FoundBatch]:
    """Yield the batches of a log file. Raises `scan.Damage` at the first invalid one, or `OSError`."""
    file = fs.open_read(segment.path)
    try:
        for position, fields, data in scan(file, 0, segment.size, segment.base_offset, verify=verify):
            yield FoundBatch(segment.path, position, BatchHeader(*fields), data)
    finally:
        file.close()


def read_batches(fs: FileSystem, path: str, from_offset: int) -> Iterator[FoundBatch]:
    """Yield the batches that end at or after `from_offset`. Raises `CorruptLog` at the first corruption.

    Segments that end before that offset are not read.
    """
    segments = find_segments(fs, path)
    first = sum(segment.base_offset <= from_offset for segment in segments[1:])
    for segment in segments[first:]:
        try:
            for batch in iter_batches(fs, segment):
                if batch.header.last_offset >= from_offset:
                    yield batch
        except Damage as damage:
            raise CorruptLog(
                f"{segment.path}: at byte {damage.position}, offset {damage.offset}: {damage.reason}; "
                "flyq log verify lists all damage"
            ) from None


def iter_records(batch: FoundBatch) -> list[StoredRecord]:
    """Decode the records of a batch. Raises `CorruptBatch`, `UnsupportedCodec`."""
    return decode_records(batch.data, batch.header)


# -- statistics -------------------------------------------------------------------------------------------------


def stat(fs: FileSystem, path: str) -> DirectoryStat:
    """Return statistics of `path`, up to each segment's first invalid batch. Raises as `find_segments` does."""
    segments = find_segments(fs, path)
    directory = segments[0].path.rpartition("/")[0]
    try:
        identity: PartitionIdentity | None = read_identity(fs, directory)
    except ForeignFolder:
        identity = None
    epochs = load_epochs(fs, directory)
    entries = tuple((e.epoch, e.start) for e in epochs.entries) if epochs is not None else ()
    return DirectoryStat(
        identity, load_state(fs, directory), entries, tuple(stat_segment(fs, segment) for segment in segments)
    )


def stat_segment(fs: FileSystem, segment: SegmentFile) -> SegmentStat:
    """Return statistics of a log file, up to its first invalid batch. Raises `OSError`."""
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
        pass  # `flyq log verify` reports corruption
    index = stat_index(fs, segment.path.removesuffix(LOG_SUFFIX), segment.base_offset, last=segment.last)
    return SegmentStat(
        segment.path, segment.base_offset, next_offset, segment.size, batches, records, holes, largest,
        low, high, codecs, first_epoch, last_epoch, index,
    )  # fmt: skip


def stat_index(fs: FileSystem, stem: str, base_offset: int, *, last: bool) -> IndexStat:
    """Return statistics of a segment's index files, without reading its log. Raises `OSError`.

    `last` means that the segment may be active, so its index need not be sealed.
    """
    paths = [stem + kind.suffix for kind in (OFFSETS, TIMES)]
    sizes = [fs.file_size(path) if fs.exists(path) else 0 for path in paths]
    found = read_index(fs, stem)
    if found is not None:
        return IndexStat("sealed", found[0].tag, len(found[1]), len(found[2]), sum(sizes))
    if not any(sizes):
        return IndexStat("missing", "", 0, 0, 0)
    if not last:
        return IndexStat("damaged", "", 0, 0, sum(sizes))
    for tag in _default_tags():
        offsets, times = IndexJournal(fs, stem, base_offset, tag).read()
        if offsets:
            return IndexStat(
                "active", tag, len(offsets) // OFFSET_ENTRY.size, len(times) // TIME_ENTRY.size, sum(sizes)
            )
    return IndexStat("active", "", _count(fs, paths[0], OFFSETS), _count(fs, paths[1], TIMES), sum(sizes))


def _count(fs: FileSystem, path: str, kind: IndexKind) -> int:
    """Count the entries of an index journal without verifying them, because its strategy is unknown."""
    data = fs.read_bytes(path, limit=_MAX_INDEX_BYTES) if fs.exists(path) else b""
    complete_entries = memoryview(data)[: len(data) // kind.entry.size * kind.entry.size]
    # Entries whose first field is `kind.check_marker` hold checksums, so they are not counted.
    return sum(first != kind.check_marker for first, _ in kind.entry.iter_unpack(complete_entries))


# -- reindex ----------------------------------------------------------------------------------------------------


def reindex(fs: FileSystem, path: str, config: TopicConfig) -> Iterator[tuple[SegmentFile, int]]:
    """Rebuild the sealed indexes at `path` with the configured strategy, yielding (segment, entry count) for each.

    The newest segment's index files are deleted instead, and the broker rebuilds them at startup.
    Raises `CorruptLog`, `InvalidConfig`, `OSError`, `UnknownPartition`.
    """
    strategy = resolve_index_strategy(config, NO_PARTITION)
    for segment in find_segments(fs, path):
        stem = segment.path.removesuffix(LOG_SUFFIX)
        directory = segment.path.rpartition("/")[0]
        if segment.last:
            for kind in (OFFSETS, TIMES):
                fs.unlink(stem + kind.suffix)
            fs.sync_dir(directory)
            yield segment, 0
            continue
        yield segment, _reindex(fs, directory, segment, strategy)


def _reindex(fs: FileSystem, directory: str, segment: SegmentFile, strategy: tuple[str, Wants]) -> int:
    following = [other.base_offset for other in find_segments(fs, directory) if other.base_offset > segment.base_offset]
    scratch = Segment.new_active(fs, FileCache(), directory, segment.base_offset, strategy)
    scratch.size, scratch.next_offset = segment.size, following[0]
    index = scratch.build_index(strategy)
    footer = Footer(segment.base_offset, scratch.next_offset, segment.size, scratch.max_timestamp, 0, 0, strategy[0])
    write_sealed(fs, directory, scratch.stem, index.sealed(footer))
    return index.entries


# -- file readers -------------------------------------------------------------------------------------------------


def _stem(name: str) -> str | None:
    stem = name.removesuffix(LOG_SUFFIX)
    return stem if stem != name and len(stem) == 20 and stem.isascii() and stem.isdigit() else None


def read_index(fs: FileSystem, stem: str) -> tuple[Footer, list[tuple[int, int]], list[tuple[int, int]]] | None:
    """Return the footer, offset entries and time entries of a sealed index, or None unless both files are valid."""
    found = []
    for kind in (OFFSETS, TIMES):
        try:
            data = fs.read_bytes(stem + kind.suffix, limit=_MAX_INDEX_BYTES)
        except FileNotFoundError:
            return None
        decoded = decode_sealed(kind, data) if len(data) >= FOOTER_SIZE else None
        if decoded is None:
            return None
        found.append((decoded[0], [(a, b) for a, b in kind.entry.iter_unpack(decoded[1])]))
    return found[0][0], found[0][1], found[1][1]


def load_epochs(fs: FileSystem, directory: str) -> LeaderEpochCache | None:
    """Load the leader epoch file, or return None if it is damaged."""
    try:
        return LeaderEpochCache.load(fs, directory)
    except CorruptState:
        return None


def load_state(fs: FileSystem, directory: str) -> LogState | None:
    """Load the log state, or return None if its file is missing or damaged."""
    try:
        return read_state(fs, directory)
    except (FileNotFoundError, CorruptState):
        return None


def _default_tags() -> list[str]:
    """Return the tags to try on an active segment's index journal, which does not store its tag."""
    configs = [TopicConfig(index_strategy=name) for name in INDEX_STRATEGIES.names()]
    return [index_strategy_or_default(config, NO_PARTITION)[0] for config in configs]
