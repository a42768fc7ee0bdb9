"""Inspects secondary index files without a broker (`flyq log stat`, `flyq log verify`)."""

from __future__ import annotations

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.secondary.index_directory import DIRECTORY, SUFFIX
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import IndexDamaged
from flyq.storage.files.file_cache import FileCache


class FoundFile(msgspec.Struct, frozen=True):
    """A secondary index file that covers [base_offset, next_offset).

    Attributes:
        records: The number of records that were read to build the file.
        entries: The number of indexed values found in those records.
        failures: The number of unreadable records.
        built_ms: The wall-clock time at which the file was built.
        damage: Why the file is invalid. If set, only `path` is known.
    """

    path: str
    field: str = ""
    base_offset: int = -1
    next_offset: int = -1
    records: int = 0
    entries: int = 0
    failures: int = 0
    size: int = 0
    built_ms: int = -1
    damage: str = ""


def find_files(fs: FileSystem, partition_directory: str, *, verify: bool = False) -> list[FoundFile]:
    """Return a partition's index files, by field and offset. `verify` reads every block. Raises `OSError`."""
    directory = f"{partition_directory}/{DIRECTORY}"
    if not fs.is_dir(directory):
        return []
    cache = FileCache()
    found = [
        _inspect_file(fs, cache, f"{directory}/{name}", verify)
        for name in fs.list_dir(directory)
        if name.endswith(SUFFIX)
    ]
    return sorted(found, key=lambda file: (file.field, file.base_offset, file.path))


def _inspect_file(fs: FileSystem, cache: FileCache, path: str, verify: bool) -> FoundFile:
    try:
        file = IndexFile(fs, cache, path)
        if verify:
            file.verify()
    except IndexDamaged as error:
        return FoundFile(path, damage=str(error))
    footer = file.footer
    return FoundFile(
        path,
        footer.field.decode(errors="replace"),
        footer.base,
        footer.next_offset,
        footer.records,
        footer.terms,
        footer.failures,
        footer.size,
        footer.built_ms,
    )
