"""Verifies a partition's files without a broker (`flyq log verify`)."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Generator, Iterator

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptBatch, CorruptState, ForeignFolder, UnsupportedCodec
from flyq.records.checks.record_check import check_stored
from flyq.storage.datadir.checkpoint import read_checkpoint
from flyq.storage.datadir.incarnation import ended_in_power_failure
from flyq.storage.files.identity import read_identity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.flushed_end import read_flushed_end
from flyq.storage.log.log_state import NOTHING_PENDING, RESET, TRUNCATE
from flyq.storage.log.transactions import read_transactions
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.index_format import OFFSETS, TIMES
from flyq.storage.segment.scan import Damage
from flyq.storage.segment.segment import LOG_SUFFIX, TRANSACTIONS_SUFFIX, stem_of
from flyq.storage.segment.torn_tail import is_torn_write
from flyq.storage.tools.offline import (
    FoundBatch,
    SegmentFile,
    find_segments,
    iter_batches,
    load_epochs,
    load_state,
    read_index,
)


class Problem(msgspec.Struct, frozen=True):
    """A problem found by verification. `position` is a byte position in the file `path`, or -1.

    `kind` is `damage` (an invalid batch), `tail` (a torn write, which recovery truncates without reporting a loss),
    `gap` (missing offsets), `epoch` (leader epochs), `index` (an offset or time index), `body` (undecodable records),
    `state` (the partition's state or identity file), `secondary` (a secondary index file), `transactions` (a
    segment's transaction file) or `journal` (records that are only in the append journal).
    """

    kind: str
    path: str
    position: int
    offset: int
    reason: str


def verify(fs: FileSystem, path: str, *, deep: bool = False) -> Iterator[Problem]:
    """Yield the problems in a partition directory or log file. Raises the errors of `find_segments`.

    Checks checksums, offset contiguity within and between segments, leader epochs against the epoch file, and indexes
    against the log. With `deep`, also decodes every batch body.
    """
    directory = find_segments(fs, path)[0].path.rpartition("/")[0]
    # Read this before the segments' sizes, or a running broker could raise it beyond them.
    flushed = _flushed_to(fs, directory)
    segments, transaction_files = find_segments(fs, path), _transaction_files(fs, directory)
    is_directory = not path.endswith(LOG_SUFFIX)
    if is_directory:
        yield from _verify_state(fs, directory, segments)
    epochs = load_epochs(fs, directory)
    if epochs is None:
        yield Problem("epoch", directory, -1, -1, "the leader epoch file is damaged")
    expected = -1
    for segment in segments:
        if is_directory and expected not in (-1, segment.base_offset):
            reason = f"the previous segment ends at offset {expected}"
            yield Problem("gap", segment.path, 0, segment.base_offset, reason)
        expected = yield from _verify_segment(fs, segment, epochs, flushed, deep)
        if expected != -1:
            yield from _verify_transactions(fs, segment, expected, transaction_files)


def _verify_segment(
    fs: FileSystem, segment: SegmentFile, epochs: LeaderEpochCache | None, flushed: int, deep: bool
) -> Generator[Problem, None, int]:
    """Yield a segment's problems, then return its next offset, or -1 if it has an invalid batch."""
    positions: dict[int, int] = {}
    timeline: list[tuple[int, int]] = []  # (base offset, largest timestamp of the earlier batches)
    newest, expected, epoch = -1, segment.base_offset, UNKNOWN_EPOCH
    try:
        for batch in iter_batches(fs, segment):
            header = batch.header
            positions[header.base_offset] = batch.position
            timeline.append((header.base_offset, newest))
            newest = max(newest, header.max_timestamp)
            recorded_epoch = epochs.epoch_at(header.base_offset) if epochs is not None else UNKNOWN_EPOCH
            if header.leader_epoch < epoch or recorded_epoch not in (header.leader_epoch, UNKNOWN_EPOCH):
                expectation = (
                    f"the epoch file has {recorded_epoch}"
                    if recorded_epoch != UNKNOWN_EPOCH
                    else f"an earlier batch has {epoch}"
                )
                reason = f"leader epoch {header.leader_epoch}, but {expectation}"
                yield Problem("epoch", segment.path, batch.position, header.base_offset, reason)
            epoch = header.leader_epoch
            if deep:
                yield from _verify_body(batch)
            expected = header.next_offset
    except Damage as damage:
        kind = "tail" if segment.last and damage.offset >= flushed and _is_torn(fs, segment, damage) else "damage"
        yield Problem(kind, segment.path, damage.position, damage.offset, damage.reason)
        return -1
    if segment.last and expected < flushed:
        reason = f"the log ends at offset {expected}, but was flushed up to offset {flushed}"
        yield Problem("gap", segment.path, segment.size, expected, reason)
    yield from _verify_index(fs, segment, expected, positions, dict(timeline), newest)
    return expected


def _is_torn(fs: FileSystem, segment: SegmentFile, damage: Damage) -> bool:
    power_failed = ended_in_power_failure(fs, _data_directory(segment.path.rpartition("/")[0]))
    file = fs.open_read(segment.path)
    try:
        return is_torn_write(file, damage, segment.size, power_failed=power_failed)
    finally:
        file.close()


def _transaction_files(fs: FileSystem, directory: str) -> list[int]:
    """Return the offsets of a partition's transaction files, in order."""
    stems = [name.removesuffix(TRANSACTIONS_SUFFIX) for name in fs.list_dir(directory)]
    return sorted(int(stem) for stem in stems if stem.isdecimal())


def _verify_transactions(fs: FileSystem, segment: SegmentFile, next_offset: int, files: list[int]) -> Iterator[Problem]:
    """Check those of the transaction `files` that start in the segment. A segment need not have any."""
    stop = len(files) if segment.last else bisect_left(files, next_offset)
    for offset in files[bisect_left(files, segment.base_offset) : stop]:
        path = stem_of(segment.path.rpartition("/")[0], offset) + TRANSACTIONS_SUFFIX
        try:
            read_transactions(fs, path, offset, next_offset)
        except FileNotFoundError:
            continue
        except CorruptState as error:
            yield Problem("transactions", path, -1, offset, f"{error.message}; a broker rebuilds it")


def _flushed_to(fs: FileSystem, directory: str) -> int:
    """Return the offset below which a starting broker would treat missing records as a loss (S4)."""
    state = load_state(fs, directory)
    if state is None or state.pending == RESET:
        return 0
    try:
        partition = read_identity(fs, directory).partition_id
    except ForeignFolder:
        flushed = state.recovery_offset
    else:
        points = read_checkpoint(fs, _data_directory(directory)).points
        flushed = state.flushed_to(points.get(partition, RecoveryPoint()))
    flushed = max(flushed, read_flushed_end(fs, directory, state.generation) or 0)
    return min(flushed, state.pending_offset) if state.pending == TRUNCATE else flushed


def _data_directory(directory: str) -> str:
    return os.path.normpath(f"{directory}/..")


def _verify_body(batch: FoundBatch) -> Iterator[Problem]:
    try:
        check_stored(batch.data, batch.header)
    except (CorruptBatch, UnsupportedCodec) as error:
        yield Problem("body", batch.path, batch.position, batch.header.base_offset, error.message)


def _verify_index(
    fs: FileSystem,
    segment: SegmentFile,
    next_offset: int,
    positions: dict[int, int],
    newest_before: dict[int, int],
    newest: int,
) -> Iterator[Problem]:
    stem = segment.path.removesuffix(LOG_SUFFIX)
    found = read_index(fs, stem)
    if found is None:
        if not segment.last:
            yield Problem(
                "index", stem + OFFSETS.suffix, -1, segment.base_offset, "missing or damaged; run `flyq log reindex`"
            )
        return
    footer, offsets, times = found
    if (footer.base_offset, footer.next_offset, footer.log_size) != (segment.base_offset, next_offset, segment.size):
        yield Problem(
            "index",
            stem + OFFSETS.suffix,
            -1,
            segment.base_offset,
            "the index belongs to another log; run `flyq log reindex`",
        )
        return
    for relative, position in offsets:
        if positions.get(segment.base_offset + relative) != position:
            reason = f"no batch with offset {segment.base_offset + relative} at position {position}"
            yield Problem("index", stem + OFFSETS.suffix, -1, segment.base_offset + relative, reason)
    for timestamp, relative in times:
        if newest_before.get(segment.base_offset + relative) != timestamp:
            reason = f"{timestamp} is not the largest timestamp before offset {segment.base_offset + relative}"
            yield Problem("index", stem + TIMES.suffix, -1, segment.base_offset + relative, reason)
    if footer.max_timestamp != newest:
        reason = f"the largest timestamp is {footer.max_timestamp} in the index, but {newest} in the log"
        yield Problem("index", stem + OFFSETS.suffix, -1, segment.base_offset, reason)


def _verify_state(fs: FileSystem, directory: str, segments: list[SegmentFile]) -> Iterator[Problem]:
    try:
        read_identity(fs, directory)
    except ForeignFolder as error:
        yield Problem("state", directory, -1, -1, error.message)
    state = load_state(fs, directory)
    if state is None:
        yield Problem("state", directory, -1, -1, "the state file is missing or damaged")
    elif segments[0].base_offset > state.log_start_offset:
        reason = f"the segment containing log start offset {state.log_start_offset} is missing"
        yield Problem("gap", directory, -1, state.log_start_offset, reason)
    elif segments[-1].base_offset < state.active_base and state.pending == NOTHING_PENDING:
        reason = f"the segment that starts at {state.active_base} is missing"
        yield Problem("gap", directory, -1, state.active_base, reason)
