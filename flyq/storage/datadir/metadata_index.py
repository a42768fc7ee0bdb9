"""Reads and writes the `metadata-index` file, which holds one index of the Raft metadata log.

The partitions in the data directory reflect the metadata log at least up to that index. The file is stored outside
`raft/` so that replacing `raft/` with an older copy can be detected.
"""

from __future__ import annotations

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.storage.files.checked_file import read_checked, write_checked

METADATA_INDEX_FILE = "metadata-index"
ACCEPT_OLDER_FILE = "metadata.accept-older"
"""An operator creates this file to let the broker start once although its metadata is older than its partitions."""
_KIND = b"FQMI"


def read_metadata_index(fs: FileSystem, data_dir: str) -> int:
    """Return the stored index, or 0 if the file is missing or corrupt. Raises `OSError`."""
    try:
        index = read_checked(fs, f"{data_dir}/{METADATA_INDEX_FILE}", _KIND)
    except (FileNotFoundError, CorruptState):
        return 0
    return index if isinstance(index, int) else 0


def write_metadata_index(fs: FileSystem, data_dir: str, index: int) -> None:
    """Store the index durably. Raises `OSError`."""
    write_checked(fs, f"{data_dir}/{METADATA_INDEX_FILE}", _KIND, index)
