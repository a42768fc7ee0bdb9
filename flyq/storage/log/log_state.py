"""The `log.state` file, which recovery reads before the segments.

It is written on roll, truncation, reset, checkpoint and when the log start offset moves. A truncation or reset is first
recorded as `pending`, so that recovery can complete it after a crash.
"""

from __future__ import annotations

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.storage.files.checked_file import encode_checked, read_checked, write_checked
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.segment.epochs import EpochEntry

STATE_FILE = "log.state"
_KIND = b"FQLS"
NOTHING, TRUNCATE, RESET, SWAP = "", "truncate", "reset", "swap"


class LogState(msgspec.Struct, frozen=True):
    """Offsets are absolute. `recovery_offset`: everything below was on the disk. `generation` counts truncations and
    resets. `start_epoch`: epoch of record log_start_offset - 1 (L10), -1 unknown. `pending` names an unfinished
    step that ends at `pending_offset`. `active_since_ms`: wall clock of the first append to the segment that starts
    at `active_base` (for segment.ms), 0 = none yet. `start_learned`: the leader epoch in which log_start_offset was
    last raised (F5). `tombstone_horizon`: highest offset below which tombstones are removed (S8); `restart_epoch` and
    `restart_generation` name the leader's state for which this copy was last begun anew (F6). `compacted_to`: a pass of
    compaction has seen everything below; `marks` say when (see `strategy`). A pending swap puts one compacted
    segment, which begins at `swap_base`, in the place of those up to `pending_offset`."""

    log_start_offset: int = 0
    start_epoch: int = -1
    recovery_offset: int = 0
    high_watermark: int = 0
    high_watermark_epoch: int = 0
    generation: int = 0
    active_base: int = 0
    active_since_ms: int = 0
    pending: str = NOTHING
    pending_offset: int = 0
    start_learned: int = 0
    tombstone_horizon: int = 0
    restart_epoch: int = -1
    restart_generation: int = 0
    compacted_to: int = 0
    marks: tuple[tuple[int, int], ...] = ()
    swap_base: int = 0

    def flushed_to(self, point: RecoveryPoint) -> int:
        """Below this offset damage is damage, from it on a torn tail (S4). The broker's point counts if the log was not
        truncated since."""
        return max(self.recovery_offset, point.offset if point.generation == self.generation else 0)


def encode_state(state: LogState) -> bytes:
    """The file's bytes."""
    return encode_checked(_KIND, msgspec.to_builtins(state))


def write_state(fs: FileSystem, folder: str, state: LogState) -> None:
    """Replace the file durably. Raises `OSError`."""
    write_checked(fs, f"{folder}/{STATE_FILE}", _KIND, msgspec.to_builtins(state))


def read_state(fs: FileSystem, folder: str) -> LogState:
    """Raises `FileNotFoundError`, `OSError`, `CorruptState`."""
    path = f"{folder}/{STATE_FILE}"
    content = read_checked(fs, path, _KIND)
    try:
        state = msgspec.convert(content, LogState)
    except msgspec.ValidationError as error:
        raise CorruptState(f"{path} is invalid: {error}") from None
    if state.pending not in (NOTHING, TRUNCATE, RESET, SWAP):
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
    """Epoch entries of an empty log: the epoch before its start, if known."""
    if state.start_epoch < 0 or state.log_start_offset == 0:
        return ()
    return (EpochEntry(state.start_epoch, state.log_start_offset - 1),)
