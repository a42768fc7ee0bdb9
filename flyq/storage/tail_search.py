"""Search a partition's committed records for the batches of a tail that was set aside (F10)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, LogClosed, NotReady, OffsetOutOfRange, StorageFailed, UnknownPartition
from flyq.model.limits import KIB, MIB
from flyq.records.fingerprints import retry_fingerprint
from flyq.records.header import iter_headers
from flyq.records.markers import is_transactional_data
from flyq.storage.datadir.set_aside import SetAsideTail
from flyq.storage.log.log import Log
from flyq.storage.tools.offline import load_state, read_batches

STEP_BYTES = 32 * MIB
"""How much of the logs one step reads, for all tails together."""
MAX_TAIL_BYTES = 64 * MIB
MAX_TAIL_BATCHES = 100_000
"""A larger tail is not searched for, and stays reported. These bound the time and memory of a search."""


class TailSearch:
    """The search for one tail in one log. It continues where it stopped, because committed records do not change."""

    def __init__(self, fs: FileSystem, tail: SetAsideTail, log: Log) -> None:
        self.log = log
        self._offset = tail.first_offset
        self._missing = _fingerprints(fs, tail)
        state = None if self._missing is None else load_state(fs, tail.path)  # only a whole log has one
        self._deleted_to = 0 if state is None else state.log_start_offset

    def advance(self, max_bytes: int) -> bool:
        """Read on, and return whether the log has every batch, committed and flushed. Raises `StorageFailed`."""
        # The report is also the only sign that the partition serves offsets which the old log had deleted (L16).
        if self._missing is None or self.log.log_start_offset < self._deleted_to:
            return False
        try:
            for batch in self._committed_batches(max_bytes):
                self._missing.discard(retry_fingerprint(batch))
                if not self._missing:
                    break
        except (CorruptLog, LogClosed, NotReady, OffsetOutOfRange, StorageFailed):
            return False  # the log is unreadable, or changed during the read
        if self._missing:
            return False
        try:
            return self._offset <= self.log.flushed_offset or self._offset <= self.log.sync()
        except LogClosed:
            return False

    def _committed_batches(self, max_bytes: int) -> Iterator[memoryview]:
        log = self.log
        self._offset, end = max(self._offset, log.log_start_offset), log.last_stable_offset
        for chunk in log.stream_from_offset(self._offset, end, min(max_bytes, MIB)):
            for position, header in iter_headers(chunk):
                is_aborted = is_transactional_data(header) and log.is_aborted(header)
                self._offset = header.next_offset
                if not is_aborted:
                    yield chunk[position : position + header.size]
            if (max_bytes := max_bytes - len(chunk)) <= 0:
                return


def _fingerprints(fs: FileSystem, tail: SetAsideTail) -> set[bytes] | None:
    """Return the fingerprints of the tail's batches, or None unless all of its offsets can be read."""
    found: set[bytes] = set()
    offset, size = tail.first_offset, 0
    try:
        for batch in read_batches(fs, tail.path, offset):
            size += batch.header.size
            if batch.header.base_offset > offset or size > MAX_TAIL_BYTES or len(found) >= MAX_TAIL_BATCHES:
                return None
            offset = batch.header.next_offset
            found.add(retry_fingerprint(batch.data))
    except (OSError, CorruptLog, UnknownPartition):
        return None
    return found if tail.first_offset < tail.end_offset <= offset else None


class TailSearches:
    """The searches for a broker's reported tails. Calls block, and must not overlap."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._searches: dict[SetAsideTail, TailSearch] = {}

    def advance(self, tails: Sequence[SetAsideTail], logs: Mapping[tuple[str, int], Log]) -> list[SetAsideTail]:
        """Take one step, and return the tails that were found. `logs` is keyed by topic name and partition."""
        previous, self._searches, found = self._searches, {}, []
        for tail in tails:
            if (log := logs.get((tail.topic, tail.partition))) is None:
                continue
            search = previous.get(tail)
            if search is None or search.log is not log:
                search = TailSearch(self._fs, tail, log)
            if search.advance(max(STEP_BYTES // len(tails), 64 * KIB)):
                found.append(tail)
            else:
                self._searches[tail] = search
        return found
