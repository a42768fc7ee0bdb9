"""The transaction state of a log (T7, T8), and the `<offset>.txn` files that avoid a log scan at startup.

A file covers a range of one segment, and is written after that range is flushed. It lists the transactions aborted in
the range and those still open at its end. A segment's first file starts at its base offset, and is rewritten as the
segment grows. Once it is large, the next file starts where it ends.

Recovery replays the batches that no valid file covers, so losing a file only slows startup. Replay starts at
`LogState.transactions_from`, and is skipped if the log never had a transaction.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.errors import CorruptState, NotReady
from flyq.model.limits import MIB
from flyq.records.header import TRANSACTIONAL, BatchHeader
from flyq.records.isolation.aborted_ranges import RANGE_BYTES
from flyq.records.isolation.transactions import OpenTransaction, TransactionFold
from flyq.records.markers import is_transactional_data
from flyq.storage.files.checked_file import decode_checked, encode_checked
from flyq.storage.files.failures import is_full
from flyq.storage.log.log_state import NO_TRANSACTIONS
from flyq.storage.segment.epochs import LeaderEpochCache
from flyq.storage.segment.scan import ATTRIBUTES, BASE_OFFSET, Damage, scan
from flyq.storage.segment.segment import TRANSACTIONS_SUFFIX, Segment, corrupt, stem_of

_KIND = b"FQTX"
_MAX_READ_BYTES = 1024 * MIB
"""Enough for the largest segment, even if it holds nothing but the smallest aborted transactions."""
RANGES_PER_FILE = 32_768
"""A file with this many aborted ranges (1 MiB) is not rewritten, so that each save takes a short time."""


class SavedTransactions(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of a `.txn` file.

    Attributes:
        base_offset: The start of the range that the file covers.
        end_offset: The end of that range.
        leader_epoch: The leader epoch of the last offset in the range. If the log now has a different epoch at that
            offset, it was truncated and rewritten, and the file is stale.
        open: (producer id, first offset, producer epoch, leader epoch) of each transaction open at `end_offset`.
        aborted: The encoded offset ranges of the aborted transactions whose marker is in the range.
    """

    base_offset: int
    end_offset: int
    leader_epoch: int
    open: list[tuple[int, int, int, int]]
    aborted: bytes


def encode_transactions(saved: SavedTransactions) -> bytes:
    """Return the contents of a `.txn` file."""
    return encode_checked(_KIND, msgspec.to_builtins(saved, builtin_types=(bytes,)))


def decode_transactions(data: bytes, path: str) -> SavedTransactions:
    """Parse the contents of a `.txn` file. Raises `CorruptState`."""
    try:
        return msgspec.convert(decode_checked(data, _KIND, path), SavedTransactions, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise CorruptState(f"{path} is invalid: {error}") from None


def read_transactions(fs: FileSystem, path: str, base_offset: int, next_offset: int) -> SavedTransactions:
    """Read a file that must cover a prefix of [base_offset, next_offset). Raises `OSError`, `CorruptState`."""
    saved = decode_transactions(fs.read_bytes(path, limit=_MAX_READ_BYTES), path)
    if not base_offset == saved.base_offset < saved.end_offset <= next_offset:
        raise CorruptState(f"{path} belongs to another segment, from offset {saved.base_offset} to {saved.end_offset}")
    return saved


def drop_transaction_files(fs: FileSystem, directory: str, names: Iterable[str], keep: Callable[[int], bool]) -> bool:
    """Unlink the `.txn` files among `names` unless `keep` accepts their offset. Return whether there were any.

    The caller syncs the directory. Raises `OSError`.
    """
    stems = [name.removesuffix(TRANSACTIONS_SUFFIX) for name in names if name.endswith(TRANSACTIONS_SUFFIX)]
    dropped = [stem for stem in stems if not (stem.isdecimal() and keep(int(stem)))]
    for stem in dropped:
        fs.unlink(f"{directory}/{stem}{TRANSACTIONS_SUFFIX}")
    return bool(dropped)


def _path_of(segment: Segment, offset: int) -> str:
    return stem_of(segment.stem.rpartition("/")[0], offset) + TRANSACTIONS_SUFFIX


class LogTransactions(TransactionFold):
    """A log's open and aborted transactions. The appending thread updates them; any thread may call `forget_below`."""

    def __init__(self, known_from: int = 0) -> None:
        super().__init__()
        self.known_from = known_from
        """Aborted transactions below this offset are forgotten, because their batches were deleted or compacted."""
        self.next_file_start = 0
        """Where the file that is written next starts, unless its segment starts later."""

    def is_aborted(self, header: BatchHeader, log_end: int) -> bool:
        """See `Log.is_aborted`."""
        if not is_transactional_data(header):
            return False
        # Check `open`, then `aborted`, then `known_from`. Other threads raise `known_from` before they drop aborted
        # ranges, so a concurrent `forget_below` cannot make an aborted batch look committed.
        current = self.open.get(header.producer_id)
        undecided = current is not None and current.first_offset <= header.base_offset
        if not undecided and self.aborted.covers(header.producer_id, header.base_offset):
            return True
        if undecided or not self.known_from <= header.last_offset < log_end:
            raise NotReady(f"the log changed while the transaction at offset {header.base_offset} was read; retry")
        return False

    def forget_below(self, offset: int) -> None:
        """Forget the aborted transactions that end below `offset`. A transaction that spans `offset` is kept."""
        if offset > self.known_from:
            self.known_from = offset
            self.aborted.forget_below(offset)

    def save(
        self,
        fs: FileSystem,
        segment: Segment,
        epochs: LeaderEpochCache,
        end: int,
        open_at_end: Mapping[int, OpenTransaction],
    ) -> int | None:
        """Save the state of a segment that is flushed up to the offset `end`, and return the offset of the file.

        Returns None if there is nothing to save, or the disk is full. Raises `OSError`.
        """
        start = max(self.next_file_start, segment.base_offset)
        if start >= end:
            return None
        rows = [(producer_id, *transaction) for producer_id, transaction in open_at_end.items()]
        saved = SavedTransactions(start, end, epochs.epoch_at(end - 1), rows, self.aborted.packed(start, end))
        try:
            write_durably(fs, _path_of(segment, start), encode_transactions(saved))
        except OSError as error:
            if not is_full(error):
                raise
            return None
        self.continue_after(saved)
        return start

    def continue_after(self, saved: SavedTransactions) -> None:
        """Decide whether the next `save` rewrites the file with these contents, or starts another."""
        is_large = len(saved.aborted) >= RANGES_PER_FILE * RANGE_BYTES
        self.next_file_start = saved.end_offset if is_large else saved.base_offset


class TransactionLoader:
    """Restores the transaction state of a log from its files and batches.

    Batches below the offset `transactions_from` are not replayed. Methods raise `OSError`, or `CorruptLog` if a batch
    that must be read is damaged, because skipping it could lose a transaction marker.
    """

    def __init__(self, fs: FileSystem, epochs: LeaderEpochCache, transactions_from: int, log_start: int) -> None:
        self._fs = fs
        self._epochs = epochs
        self._from = transactions_from
        self._log_start = log_start
        self._state = LogTransactions()
        self._open_in_last_file: Iterable[tuple[int, OpenTransaction]] = ()
        """Lazy, because each file may list thousands of open transactions and only a segment's last one counts."""
        self.rebuilt: list[str] = []
        """Describes the files that `load` repaired."""
        self.valid_files: set[int] = set()
        """The offsets of the files that `load` used or wrote. The caller must durably remove all others before it
        appends, because new batches could make them look valid."""

    def load(self, segments: Sequence[Segment], end: int, *, repair: bool = False) -> LogTransactions:
        """Return the state at the batch boundary `end`. Call this once.

        With `repair`, `end` must be the log end offset, and the log must be flushed. Missing or incomplete files of
        sealed segments are then written again.
        """
        for segment in segments if self._from != NO_TRANSACTIONS else ():
            stop = min(segment.next_offset, end)
            start, problem = self._load_files(segment, stop) if stop >= self._from else (stop, "")
            start = max(start, self._from)
            if start < stop:
                if start < self._log_start:  # trimming may have removed the markers of the open transactions (S7)
                    self._state.resume(())
                self._replay(segment, start, stop, repair)
                if repair and segment.sealed:
                    self._save(segment, stop)
                    self.rebuilt.append(f"transactions of segment {segment.base_offset}: {problem or 'no whole file'}")
        self._state.forget_below(max(self._from, self._log_start))
        return self._state

    def _load_files(self, segment: Segment, stop: int) -> tuple[int, str]:
        """Load a segment's `.txn` files. Return the offset to replay from, and the reason if a file is invalid."""
        start, problem = segment.base_offset, ""
        while start < stop:
            end, problem = self._load_file(_path_of(segment, start), start, stop)
            if end == start:
                break
            self.valid_files.add(start)
            start = end
        if start > segment.base_offset:
            self._state.resume(self._open_in_last_file)
        return start, problem

    def _load_file(self, path: str, base: int, stop: int) -> tuple[int, str]:
        """Load the file that starts at `base`. Return the offset that it reaches, and the reason if it is invalid."""
        try:
            saved = read_transactions(self._fs, path, base, stop)
            end = saved.end_offset
            # Compaction may have removed the markers of the transactions that were open below `_from` (T9).
            if end <= self._from:
                return base, ""
            if end > self._log_start and saved.leader_epoch != self._epochs.epoch_at(end - 1):
                return base, f"{path} was written for batches that have been replaced"
            self._state.aborted.extend(saved.aborted)
        except FileNotFoundError:
            return base, ""
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return base, f"{path} cannot be read: {error}"
        except (CorruptState, ValueError) as error:
            return base, str(getattr(error, "message", error))
        self._open_in_last_file = ((row[0], OpenTransaction(*row[1:])) for row in saved.open)
        self._state.continue_after(saved)
        return end, ""

    def _replay(self, segment: Segment, start: int, stop: int, repair: bool) -> None:
        """Apply the batches in [start, stop). With `repair`, save each file as soon as it is large."""
        apply, aborted = self._state.apply, self._state.aborted
        saved_ranges, check_at = len(aborted), start
        try:
            for _, fields, _ in segment.scan(segment.locate(start)):
                offset = fields[BASE_OFFSET]
                if offset >= stop:
                    break
                if offset >= check_at:
                    if repair and len(aborted) - saved_ranges >= RANGES_PER_FILE:
                        self._save(segment, offset)
                        saved_ranges = len(aborted)
                    check_at = offset + RANGES_PER_FILE // 4
                if offset >= start:
                    apply(fields)
        except Damage as damage:
            raise corrupt(segment, damage.offset, str(damage)) from None

    def _save(self, segment: Segment, end: int) -> None:
        if (start := self._state.save(self._fs, segment, self._epochs, end, self._state.open)) is not None:
            self.valid_files.add(start)


def any_transactional(segments: Iterable[Segment]) -> bool:
    """Return whether the intact prefix of any segment has a transactional batch or a marker. Raises `OSError`."""
    for segment in segments:
        try:
            batches = scan(segment.file(), 0, segment.size, segment.base_offset, verify=False)
            if any(fields[ATTRIBUTES] & TRANSACTIONAL for _, fields, _ in batches):
                return True
        except Damage:
            continue  # a later read of the segment reports the damage
    return False
