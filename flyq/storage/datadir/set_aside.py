"""Log tails in `set-aside/` that may hold acknowledged records which the partition's leader lacks (F8).

A tail is a directory with segment files and a note that names its partition and offsets. The note's file name says
whether an operator has acknowledged the tail, or the partition turned out to have all of it (F10). The broker never
deletes a tail.
"""

from __future__ import annotations

import contextlib
import hashlib
from typing import NamedTuple

import msgspec

from flyq.host.bulk_writes import BulkWriter
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, FlyqError
from flyq.records.header import parse_header
from flyq.storage.datadir.directory import SET_ASIDE_DIRECTORY
from flyq.storage.files.checked_file import read_checked, write_checked
from flyq.storage.files.directory_names import NEW_SUFFIX, qualified_name, with_suffix
from flyq.storage.log.log import Log
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of

_UNACKNOWLEDGED, _ACKNOWLEDGED, _REDUNDANT = "unacknowledged", "acknowledged", "redundant"
_KIND = b"FQSA"


class SetAsideTail(NamedTuple):
    """The offsets [first_offset, end_offset) of a partition. If the note is damaged, `topic` is empty."""

    path: str
    topic: str
    partition: int
    first_offset: int
    end_offset: int
    acknowledged: bool

    def describe(self) -> str:
        """Return a description for operators."""
        if self.topic and self.first_offset >= self.end_offset:
            return (
                f"records of {self.topic}-{self.partition} below offset {self.end_offset} were deleted in {self.path}, "
                "but a leader with a different log may serve some again"
            )
        offsets = f"offsets {self.first_offset} to {self.end_offset - 1} of {self.topic}-{self.partition}"
        return f"{offsets if self.topic else 'records'} may have been acknowledged, but are kept only in {self.path}"


def write_note(fs: FileSystem, directory: str, log: Log, first_offset: int) -> None:
    """Durably mark `directory` as holding the tail of `log` from `first_offset`. Raises `OSError`."""
    content = [log.identity.topic, log.identity.partition, first_offset, log.log_end_offset]
    write_checked(fs, f"{directory}/{_UNACKNOWLEDGED}", _KIND, content)


def narrow_note(fs: FileSystem, tail: SetAsideTail, first_offset: int) -> None:
    """Durably raise the first offset of an unacknowledged tail. Raises `OSError`."""
    content = [tail.topic, tail.partition, first_offset, tail.end_offset]
    write_checked(fs, f"{tail.path}/{_UNACKNOWLEDGED}", _KIND, content)


def copy_tail(fs: FileSystem, data_dir: str, log: Log, offset: int) -> None:
    """Durably copy the batch that holds `offset`, and all later ones, to `set-aside/`.

    The name depends on the content, so a retry makes no second copy. Raises `OSError`, or the errors of `Log.read`.
    """
    first = next(log.stream_from_offset(offset, chunk_bytes=1), None)
    if first is None:
        return
    base_offset, parent = parse_header(first).base_offset, f"{data_dir}/{SET_ASIDE_DIRECTORY}"
    temporary = f"{parent}/{qualified_name(log.identity)}{NEW_SUFFIX}"
    digest = hashlib.blake2b(digest_size=6)
    try:
        fs.remove_tree(temporary)
        fs.make_dirs(temporary)
        with contextlib.closing(fs.open_append(stem_of(temporary, base_offset) + LOG_SUFFIX)) as file:
            writer = BulkWriter(file)
            for chunk in log.stream_from_offset(offset):
                writer.write(chunk)
                digest.update(chunk)
            file.sync()
        write_note(fs, temporary, log, max(base_offset, log.log_start_offset))
        target = f"{parent}/" + with_suffix(qualified_name(log.identity), f".{digest.hexdigest()}")
        if fs.exists(target):
            fs.remove_tree(temporary)
            if fs.exists(f"{target}/{_REDUNDANT}"):  # the log is about to lose the batches that made it redundant
                _rename_note(fs, target, _REDUNDANT, _UNACKNOWLEDGED)
        else:
            fs.rename(temporary, target)
    except (OSError, FlyqError):
        with contextlib.suppress(OSError):
            fs.remove_tree(temporary)
        raise
    fs.sync_dir(parent)
    fs.sync_dir(data_dir)


def find_tails(fs: FileSystem, data_dir: str) -> list[SetAsideTail]:
    """Return the tails in a data directory, by partition and offset. Raises `OSError`."""
    parent, tails = f"{data_dir}/{SET_ASIDE_DIRECTORY}", []
    for name in sorted(fs.list_dir(parent)) if fs.is_dir(parent) else ():
        if name.endswith(NEW_SUFFIX):
            continue  # an unfinished copy, whose records are still in the log
        for note in (_UNACKNOWLEDGED, _ACKNOWLEDGED):
            try:
                fields = msgspec.convert(read_checked(fs, f"{parent}/{name}/{note}", _KIND), tuple[str, int, int, int])
            except (FileNotFoundError, NotADirectoryError):
                continue
            except (CorruptState, msgspec.ValidationError):
                fields = "", -1, -1, -1
            tails.append(SetAsideTail(f"{parent}/{name}", *fields, note == _ACKNOWLEDGED))
            break
    return sorted(tails, key=lambda tail: (tail.topic, tail.partition, tail.first_offset))


def acknowledge_tail(fs: FileSystem, tail: SetAsideTail) -> None:
    """Stop reporting an unacknowledged tail, and keep its records. Raises `OSError`."""
    _rename_note(fs, tail.path, _UNACKNOWLEDGED, _ACKNOWLEDGED)


def mark_redundant(fs: FileSystem, tail: SetAsideTail) -> None:
    """Stop reporting and listing a tail whose batches are all in the partition (F10). Raises `OSError`."""
    _rename_note(fs, tail.path, _UNACKNOWLEDGED, _REDUNDANT)


def _rename_note(fs: FileSystem, directory: str, old: str, new: str) -> None:
    fs.rename(f"{directory}/{old}", f"{directory}/{new}")
    fs.sync_dir(directory)
