"""Reads a file that is an object of a remote store, for `flyq log dump`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, UnsupportedVersion
from flyq.model.remote_log import named_object
from flyq.records.header import iter_headers
from flyq.records.object_format import DamagedObject, UnknownVersion, check_block, parse_index, read_index
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.tools.offline import FoundBatch


def is_object(path: str) -> bool:
    """Whether `path` is a file with the name of an object."""
    return os.path.isfile(path) and named_object(os.path.dirname(path), path) is not None


def object_batches(fs: FileSystem, path: str, from_offset: int) -> Iterator[FoundBatch]:
    """Yield the verified batches from the one that contains `from_offset`. Raises `FlyqError`."""
    try:
        with translate_os_errors(f"reading {path}", path), contextlib.closing(fs.open_read(path)) as file:
            size = os.path.getsize(path)
            index = read_index(file.pread, size)
            for block in parse_index(index, size - len(index)):
                if block.next_offset > from_offset:
                    check_block(data := memoryview(file.pread(block.size, block.position)), block)
                    for at, header in iter_headers(data):
                        if header.next_offset > from_offset:
                            yield FoundBatch(path, block.position + at, header, data[at : at + header.size])
    except DamagedObject as error:
        raise CorruptState(f"{path} is damaged: {error}") from None
    except UnknownVersion:
        raise UnsupportedVersion(f"{path} has a later format; upgrade FlyQ to read it") from None
