"""Opens a damaged log up to its first corrupt batch, after an operator has accepted the data loss (M5).

The damaged segment becomes the last one and the recovery point is lowered to its start, so normal recovery truncates
the damage as if it were an incomplete write. A crash during this repair leaves a log that either opens or is still
rejected as corrupt. If no intact records precede the damage, the log starts at the next segment.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, CorruptState
from flyq.model.limits import MIB
from flyq.storage.log.log import Log
from flyq.storage.log.log_state import LogState, read_state, write_state
from flyq.storage.log.segments import segment_bases
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of
from flyq.storage.segment.torn_tail import SAVED_TAIL_SUFFIX


def open_intact_prefix(fs: FileSystem, directory: str, open_log: Callable[[], Log]) -> Log:
    """Open the log with `open_log`, discarding everything from the first corrupt batch on.

    Raises `OSError`, or `CorruptLog` if nothing is intact; all records are then still in the directory.
    """
    saved_path = ""
    while True:
        try:
            log = open_log()
            _read_all(log)
        except CorruptLog as damage:
            changed, renamed_path = _remove_damaged_segments(fs, directory, damage.details["offset"])
            if not changed:
                raise
            saved_path = renamed_path or saved_path
        else:
            log.report.saved_tail_path = log.report.saved_tail_path or saved_path
            return log


def _read_all(log: Log) -> None:
    """Verify every batch, since recovery trusts most flushed data. On damage, close the log and raise `CorruptLog`."""
    offset = log.log_start_offset
    try:
        while offset < log.log_end_offset:
            found = log.read(offset, MIB, log.log_end_offset)
            assert found is not None, "a read below the log end offset must return data"
            offset = found.next_offset
    except CorruptLog as damage:
        log.close(clean=False)
        raise CorruptLog(damage.message, {"offset": offset, **damage.details}) from None


def _remove_damaged_segments(fs: FileSystem, directory: str, offset: int) -> tuple[bool, str]:
    """Remove from the log the segments that damage at `offset` makes unusable. Their files are renamed and kept.

    Returns whether anything changed, and the path of the first renamed file or "".
    """
    bases = segment_bases(fs.list_dir(directory))
    if not bases:
        return False, ""
    try:
        state = read_state(fs, directory)
    except (FileNotFoundError, CorruptState):
        state = None  # recovery rebuilds the state
    up_to_damage = [base for base in bases if base <= offset]
    if not up_to_damage:
        retained = bases  # the damage is a missing segment before the first one
    elif state is not None and len(bases) > 1 and offset < state.log_start_offset:
        retained = bases[1:]  # the intact part of the first segment is below the log start offset
    else:
        retained = up_to_damage
    removed = [base for base in bases if base not in retained]
    saved_paths = [f"{stem_of(directory, base)}{SAVED_TAIL_SUFFIX}{base}" for base in removed]
    for base, path in zip(removed, saved_paths, strict=True):
        fs.rename(stem_of(directory, base) + LOG_SUFFIX, path)
    # Make the renames durable before writing the new state. After a crash in between, recovery still rejects the log.
    fs.sync_dir(directory)
    changed = state is not None and _lower_recovery_point(fs, directory, state, retained)
    return changed or bool(removed), saved_paths[0] if saved_paths else ""


def _lower_recovery_point(fs: FileSystem, directory: str, state: LogState, bases: list[int]) -> bool:
    """Update the state file so that the log consists of the segments at `bases`, and recovery scans the last one fully.

    Returns False if the state needed no change.
    """
    first, last = bases[0], bases[-1]
    lowered = msgspec.structs.replace(
        state,
        recovery_offset=min(state.recovery_offset, last),
        active_base=last,
        compacted_to=min(state.compacted_to, last),
        # Each mark is (end offset, the time at which that range was first compacted).
        marks=tuple(mark for mark in state.marks if mark[0] <= last),
    )
    if first > state.log_start_offset:
        lowered = msgspec.structs.replace(lowered, log_start_offset=first, start_epoch=-1)
    if lowered == state:
        return False
    # The broker's checkpoint file also has a recovery point for this log. Incrementing `generation` invalidates it.
    write_state(fs, directory, msgspec.structs.replace(lowered, generation=state.generation + 1))
    return True
