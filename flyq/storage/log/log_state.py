"""The `log.state` file, which recovery reads before the segments.

It is written on roll, truncation, reset, checkpoint and when the log start offset moves. A truncation or reset is first
recorded as `pending`, so that recovery can complete it after a crash.
"""

from __future__ import annotations

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.records.fingerprints import NO_FINGERPRINT
from flyq.storage.files.checked_file import encode_checked, read_checked, write_checked
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.segment.epochs import EpochEntry

STATE_FILE = "log.state"
_KIND = b"FQLS"
NOTHING_PENDING, TRUNCATE, RESET, SWAP = "", "truncate", "reset", "swap"
NO_TRANSACTIONS = -1


class LogState(msgspec.Struct, frozen=True):
    """The contents of `log.state`. Offsets are absolute.

    Attributes:
        start_epoch: The leader epoch of the record at `log_start_offset - 1` (L10), or -1 if unknown.
        recovery_offset: Everything below this offset was flushed.
        high_watermark_epoch: The leader epoch in which the high watermark last advanced (F5).
        generation: Incremented by each truncation and reset, and when an operator accepts the loss of damaged records.
            A new log can start above 0 (S11).
        active_base: The base offset of the active segment.
        active_since_ms: Wall time of the first append to the active segment, or 0. Used for `segment.ms`.
        pending: The unfinished operation, if any: a truncation or reset to `pending_offset`, or a swap (`swap_base`).
        start_learned: The leader epoch in which `log_start_offset` last advanced (F5).
        tombstone_horizon: Tombstones may have been removed below this offset (S8).
        restart_epoch: The epoch of the leader that last made this replica reset its log (F6).
        restart_generation: The leader's compaction generation at that reset.
        compacted_to: Compaction has processed everything below this offset.
        marks: (end offset, wall time) pairs that record when each range was first compacted.
        swap_base: A pending swap replaces the segments from this offset to `pending_offset` with one compacted segment.
        transactions_from: The offset from which recovery rebuilds the transaction state (T8). No earlier batch depends
            on a transaction marker for its outcome. The value `NO_TRANSACTIONS` is omitted from the file, and means
            that no transactional batch precedes the newest producer snapshot.
        start_fingerprint: Identifies the last deleted batch (L16). The value `NO_FINGERPRINT` is omitted from the file.
    """

    log_start_offset: int = 0
    start_epoch: int = -1
    recovery_offset: int = 0
    high_watermark: int = 0
    high_watermark_epoch: int = 0
    generation: int = 0
    active_base: int = 0
    active_since_ms: int = 0
    pending: str = NOTHING_PENDING
    pending_offset: int = 0
    start_learned: int = 0
    tombstone_horizon: int = 0
    restart_epoch: int = -1
    restart_generation: int = 0
    compacted_to: int = 0
    marks: tuple[tuple[int, int], ...] = ()
    swap_base: int = 0
    transactions_from: int = NO_TRANSACTIONS
    start_fingerprint: int = NO_FINGERPRINT

    def flushed_to(self, point: RecoveryPoint) -> int:
        """Return the offset below which an invalid batch is corruption rather than a torn tail (S4).

        `point` comes from the broker's checkpoint file. It is ignored unless it has the log's current generation.
        """
        return max(self.recovery_offset, point.offset if point.generation == self.generation else 0)


def encode_state(state: LogState) -> bytes:
    return encode_checked(_KIND, _content(state))


def _content(state: LogState) -> dict[str, object]:
    content: dict[str, object] = msgspec.to_builtins(state)
    if state.transactions_from == NO_TRANSACTIONS:
        del content["transactions_from"]
    if state.start_fingerprint == NO_FINGERPRINT:
        del content["start_fingerprint"]
    return content


def write_state(fs: FileSystem, directory: str, state: LogState) -> None:
    """Replace the file durably. Raises `OSError`."""
    write_checked(fs, f"{directory}/{STATE_FILE}", _KIND, _content(state))


def read_state(fs: FileSystem, directory: str) -> LogState:
    """Read `log.state`. Raises `FileNotFoundError`, `OSError`, `CorruptState`."""
    path = f"{directory}/{STATE_FILE}"
    content = read_checked(fs, path, _KIND)
    try:
        state = msgspec.convert(content, LogState)
    except msgspec.ValidationError as error:
        raise CorruptState(f"{path} is invalid: {error}") from None
    if state.pending not in (NOTHING_PENDING, TRUNCATE, RESET, SWAP):
        raise CorruptState(f"{path} contains the unknown pending operation {state.pending!r}")
    return state


def reset_state(state: LogState, offset: int, previous_epoch: int) -> LogState:
    """The state of a log that is being reset to `offset`."""
    return LogState(
        log_start_offset=offset,
        start_epoch=previous_epoch,
        recovery_offset=offset,
        high_watermark=offset,
        high_watermark_epoch=max(previous_epoch, 0),
        generation=state.generation + 1,
        active_base=offset,
        pending=RESET,
        pending_offset=offset,
    )


def reset_epochs(state: LogState) -> tuple[EpochEntry, ...]:
    """Return the leader epoch entries after a reset: only the epoch of the record before the log start, if known."""
    if state.start_epoch < 0 or state.log_start_offset == 0:
        return ()
    return (EpochEntry(state.start_epoch, state.log_start_offset - 1),)
