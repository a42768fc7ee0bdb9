"""Removes the records below a partition's log start from its first backup file. All I/O is blocking."""

from __future__ import annotations

import contextlib
from array import array

from fastcrc.crc32 import iscsi as crc32c
from msgspec.structs import replace

from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import DataFile, data_file_name
from flyq.host.filesystem import Buffer
from flyq.records.builder import hole_batch
from flyq.records.decoding.slices import offsets_and_timestamps, open_slices
from flyq.records.header import HEADER_SIZE, check_batch, iter_headers, parse_header
from flyq.records.rewriting.slice_filter import filter_slices


def trimmed(directory: BackupDirectory, file: DataFile, topic_id: int, partition: int, start: int) -> DataFile:
    """Return `file` if it has no record below offset `start`, or else a new file without those records.

    Raises `CorruptState` if the file is damaged, and `DeserializeError` if the batch at `start` cannot be rewritten.
    """
    first_batch = next(directory.chunks(file, HEADER_SIZE)).data
    if _from_offset(first_batch, start) == first_batch:
        return file
    entry = replace(file, size=0, crc32c=0)
    with contextlib.ExitStack() as stack:
        new = None
        for chunk in directory.verified_chunks(file):  # the new checksum must not hide damage
            if chunk.next_offset <= start:
                continue
            data: Buffer = chunk.data
            if new is None:
                data = _from_offset(chunk.data, start)
                header = parse_header(data)
                entry.base_offset, entry.timestamp = header.base_offset, header.max_timestamp
                entry.name = data_file_name(topic_id, partition, header.base_offset)
                new = stack.enter_context(contextlib.closing(directory.open_new(entry.name)))
            new.append(data)
            entry.size, entry.crc32c = entry.size + len(data), crc32c(data, entry.crc32c)
        assert new is not None  # the file ends after `start`
        new.finish()
    return entry


def _from_offset(data: memoryview, start: int) -> Buffer:
    for position, header in iter_headers(data):
        if header.next_offset > start:
            end = position + header.size
            return b"".join((_filtered(data[position:end], start), data[end:]))
    return b""


def _filtered(batch: memoryview, start: int) -> Buffer:
    header = check_batch(batch, 0, len(batch))
    if header.base_offset >= start or not header.record_count:
        return batch
    with open_slices(batch, header) as slices:
        kept = array("i", (n for n, (offset, _) in enumerate(offsets_and_timestamps(slices)) if offset >= start))
        if not kept:
            return hole_batch(start, header.last_offset, header.leader_epoch, max(header.max_timestamp, 0))
        return batch if len(kept) == header.record_count else filter_slices(batch, header, slices, kept)
