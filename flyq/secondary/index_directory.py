"""Names and loads the secondary index files in `<partition directory>/lookup/`.

The files are derived data: damaged or unknown files are removed, and missing ranges are rebuilt from the log.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from hashlib import blake2b

from flyq.host.filesystem import FileSystem
from flyq.model.index_fields import JSON
from flyq.secondary.file_writer import PartSummary
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import IndexDamaged
from flyq.storage.files.file_cache import FileCache

DIRECTORY = "lookup"
SUFFIX = ".lookup"


def path_of(directory: str, topic_id: int, part: PartSummary) -> str:
    """Return the path of a part's file.

    The name depends on the topic id, so a recreated topic never uses an old file.
    """
    tag = _tag(topic_id, part.field, part.failures)
    return f"{directory}/{tag}-{part.base:020d}-{part.next_offset:020d}{SUFFIX}"


def _tag(topic_id: int, field: str, failures: int) -> str:
    """Up to 0.11.0, a json field's failures included all records with schemas, which lookups would miss.

    Such a file now has another tag, so that an older one is deleted and rebuilt, also after a rollback.
    """
    variant = ",schemas" if failures and field.startswith(f"{JSON}:") else ""
    return blake2b(f"{topic_id}:{field}{variant}".encode(), digest_size=8).hexdigest()


def open_directory(
    fs: FileSystem, directory: str, topic_id: int, fields: Iterable[str], cache: FileCache
) -> tuple[dict[str, list[IndexFile]], list[str]]:
    """Return each field's valid files, sorted and disjoint, and a message for each damaged file.

    All other files are deleted. Raises `OSError`.
    """
    tags = {_tag(topic_id, field, failures): field for field in fields for failures in (0, 1)}
    found: dict[str, list[IndexFile]] = {field: [] for field in tags.values()}
    damaged: list[str] = []
    if not fs.is_dir(directory):
        return found, damaged
    for name in fs.list_dir(directory):
        path = f"{directory}/{name}"
        field = tags.get(name.partition("-")[0]) if name.endswith(SUFFIX) else None
        if field is None:
            with contextlib.suppress(IsADirectoryError):  # FlyQ creates no subdirectories here, so leave it
                fs.unlink(path)
            continue
        try:
            file = IndexFile(fs, cache, path, field)
        except IndexDamaged as error:
            damaged.append(str(error))
            fs.unlink(path)
            continue
        if name.startswith(_tag(topic_id, field, file.footer.failures)):
            found[field].append(file)
        else:
            file.remove()
    return {field: _disjoint(files) for field, files in found.items()}, damaged


def _disjoint(files: list[IndexFile]) -> list[IndexFile]:
    """Delete overlapping files, keeping the wider range. A crash can leave both a merged file and its sources."""
    kept: list[IndexFile] = []
    for file in sorted(files, key=lambda file: (file.base, -file.next_offset)):
        if kept and file.base < kept[-1].next_offset:
            file.remove()
        else:
            kept.append(file)
    return kept
