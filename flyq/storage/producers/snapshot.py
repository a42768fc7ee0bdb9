"""Producer snapshots: `<offset>.psnap` holds the producer state at that log end offset (P2).

A snapshot is written at a roll, a checkpoint and a clean close, after the data it covers is durable.
State is restored from the latest usable snapshot by replaying later batches. One snapshot is kept per segment, because
a follower may need the state at the log start offset (F6), which can be in any segment.

A *reset* discards a follower's log and restarts it empty at a given offset, with the leader's producer state.
`reset.psnap` preserves that state across a crash during the reset.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

import msgspec

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.errors import CorruptState
from flyq.model.limits import MIB
from flyq.records.header import CONTROL, TRANSACTIONAL
from flyq.records.verified_runs import list_headers
from flyq.storage.files.checked_file import decode_checked, encode_checked
from flyq.storage.producers.state import ProducerTable
from flyq.storage.producers.window import WINDOW
from flyq.storage.segment.scan import (
    ATTRIBUTES,
    BASE_OFFSET,
    LAST_OFFSET_DELTA,
    PRODUCER_EPOCH,
    PRODUCER_ID,
    SEQUENCE,
    Damage,
    Fields,
    scan_runs,
)
from flyq.storage.segment.segment import Segment, corrupt

SNAPSHOT_SUFFIX = ".psnap"
RESET_FILE = "reset.psnap"
_KIND = b"FQPS"
_OFFSET_DIGITS = 20
_MAX_READ_BYTES = 64 * MIB
"""The read limit, far above the largest snapshot: 30,000 rows of about 110 bytes each."""

ProducerRows = Sequence[tuple[int, int, int, bytes]]
"""Snapshot rows: (producer id, epoch, idle time in ms, packed recent batches). See `ProducerTable.rows`."""


class UnexpectedTransaction(Exception):
    """A transactional batch or marker was replayed in a log that was thought to have none."""


class _Content(msgspec.Struct, forbid_unknown_fields=True):
    """A snapshot's content."""

    offset: int
    producers: list[tuple[int, int, int, bytes]]


def snapshot_path(directory: str, offset: int) -> str:
    """Path of the snapshot at `offset`."""
    return f"{directory}/{offset:0{_OFFSET_DIGITS}d}{SNAPSHOT_SUFFIX}"


def snapshot_offsets(names: Iterable[str]) -> list[int]:
    """Return the sorted offsets of the snapshots among the file names."""
    stems = [name.removesuffix(SNAPSHOT_SUFFIX) for name in names if name.endswith(SNAPSHOT_SUFFIX)]
    return sorted(int(stem) for stem in stems if len(stem) == _OFFSET_DIGITS and stem.isascii() and stem.isdigit())


def encode_snapshot(offset: int, rows: ProducerRows) -> bytes:
    """Return the contents of a snapshot file."""
    return encode_checked(_KIND, msgspec.to_builtins(_Content(offset, list(rows)), builtin_types=(bytes,)))


def write_snapshot(fs: FileSystem, path: str, offset: int, rows: ProducerRows) -> None:
    """Write a snapshot durably. Raises `OSError`."""
    write_durably(fs, path, encode_snapshot(offset, rows))


def read_snapshot(fs: FileSystem, path: str, offset: int) -> ProducerRows:
    """Return the rows of a snapshot file. Raises `FileNotFoundError`, `OSError`, `CorruptState`."""
    return decode_snapshot(fs.read_bytes(path, limit=_MAX_READ_BYTES), path, offset)


def decode_snapshot(data: bytes, path: str, offset: int) -> ProducerRows:
    """Return the rows. Raises `CorruptState` unless `data` is a valid snapshot at `offset`."""
    content = decode_checked(data, _KIND, path)
    try:
        found = msgspec.convert(content, _Content, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise CorruptState(f"{path} is invalid: {error}") from None
    if found.offset != offset:
        raise CorruptState(f"{path} is a snapshot at offset {found.offset}")
    return found.producers


def restore(
    fs: FileSystem,
    directory: str,
    segments: Sequence[Segment],
    end: int,
    now_ms: int,
    notes: list[str],
    in_transaction: Container[int] | None = (),
) -> ProducerTable:
    """Return the producer state at the batch boundary `end`, from the latest usable snapshot and the later batches.

    Damaged snapshots are skipped and reported in `notes`. `in_transaction` holds the ids of the producers with an open
    transaction, which the table never expires or evicts. If it is None, a transactional batch raises
    `UnexpectedTransaction`. Raises `OSError`, or `CorruptLog` for a corrupt batch.
    """
    table, start = _latest_snapshot(fs, directory, segments[0].base_offset, end, now_ms, notes)
    table.in_transaction = () if in_transaction is None else in_transaction
    replay_batches(table, segments, start, end, now_ms, in_transaction is not None)
    return table


def _latest_snapshot(
    fs: FileSystem, directory: str, first: int, end: int, now_ms: int, notes: list[str]
) -> tuple[ProducerTable, int]:
    """Return the latest valid snapshot in [first, end] and its offset, or an empty table and `first`."""
    for offset in reversed(snapshot_offsets(fs.list_dir(directory))):
        if not first <= offset <= end:
            continue
        table, path = ProducerTable(), snapshot_path(directory, offset)
        try:
            table.load(read_snapshot(fs, path, offset), now_ms)
        except (CorruptState, ValueError) as error:
            notes.append(f"producer snapshot {path}: {getattr(error, 'message', error)}")
            continue
        return table, offset
    return ProducerTable(), first


def replay_batches(
    table: ProducerTable, segments: Sequence[Segment], start: int, end: int, now_ms: int, has_transactions: bool
) -> None:
    """Replay the batches in [start, end) into `table`. Raises `OSError`, `CorruptLog`, `UnexpectedTransaction`."""
    for segment in segments:
        if segment.next_offset <= start or segment.base_offset >= end:
            continue
        scan_start = segment.locate(max(start, segment.base_offset))
        runs = scan_runs(
            segment.file(),
            scan_start.position,
            segment.size,
            segment.base_offset + scan_start.relative,
            limit_at=lambda offset: min(start, end) if offset < start else end,
        )
        try:
            for _, first, run, data in runs:
                if first[BASE_OFFSET] >= end:
                    break
                if first[BASE_OFFSET] < start:
                    continue
                if not has_transactions and run.attributes & TRANSACTIONAL:
                    raise UnexpectedTransaction
                table.replayed_batches += run.batches
                _replay_run(table, list_headers(data) if run.batches > 1 else [(0, first)], now_ms)
        except Damage as damage:
            raise corrupt(segment, damage.offset, str(damage)) from None


def _replay_run(table: ProducerTable, batches: Sequence[tuple[int, Fields]], now_ms: int) -> None:
    """Replay consecutive batches. Unless a producer is evicted, only the last `WINDOW` of each affect the result."""
    # A marker has no sequence (T8).
    sequenced = [fields for _, fields in batches if fields[PRODUCER_ID] >= 0 and not fields[ATTRIBUTES] & CONTROL]
    counts: dict[int, int] = {}
    latest = []
    for fields in reversed(sequenced):
        if (count := counts.get(fields[PRODUCER_ID], 0)) < WINDOW:
            counts[fields[PRODUCER_ID]] = count + 1
            latest.append(fields)
    may_evict = len(table) + len(counts) > table.limit
    for fields in sequenced if may_evict else reversed(latest):
        producer_id, epoch, sequence = fields[PRODUCER_ID], fields[PRODUCER_EPOCH], fields[SEQUENCE]
        table.appended(producer_id, epoch, sequence, fields[LAST_OFFSET_DELTA], fields[BASE_OFFSET], now_ms)


def drop_snapshots(fs: FileSystem, directory: str, *, above: int = -1, below: int = 0) -> bool:
    """Delete the snapshots past the offset `above` if it is given, or else those before the offset `below`.

    Returns whether there were any. The caller must sync the directory to make the deletion durable, but it is harmless
    if snapshots before `below` reappear after a crash. Raises `OSError`.
    """
    found = [o for o in snapshot_offsets(fs.list_dir(directory)) if (o > above if above >= 0 else o < below)]
    for offset in found:
        fs.unlink(snapshot_path(directory, offset))
    return bool(found)


def drop_snapshots_between(fs: FileSystem, directory: str, start: int, end: int) -> None:
    """Delete the snapshots strictly between two offsets, not durably. Raises `OSError`."""
    for offset in snapshot_offsets(fs.list_dir(directory)):
        if start < offset < end:
            fs.unlink(snapshot_path(directory, offset))


def prepare_reset(fs: FileSystem, directory: str, offset: int, rows: ProducerRows) -> None:
    """Save the producer state for a reset to `offset`, before the reset is recorded. Raises `OSError`."""
    path = f"{directory}/{RESET_FILE}"
    if rows:
        write_snapshot(fs, path, offset, rows)
    elif fs.exists(path):
        fs.unlink(path)
        fs.sync_dir(directory)


def finish_reset_snapshot(fs: FileSystem, directory: str, offset: int, now_ms: int) -> ProducerTable:
    """Install and return the state saved by `prepare_reset`, after the reset has deleted the old snapshots.

    Idempotent. A damaged `reset.psnap` is treated as missing. Raises `OSError`.
    """
    table = ProducerTable()
    try:
        rows = read_snapshot(fs, f"{directory}/{RESET_FILE}", offset)
        table.load(rows, now_ms)
    except (FileNotFoundError, CorruptState, ValueError):
        return ProducerTable()
    write_snapshot(fs, snapshot_path(directory, offset), offset, rows)
    return table
