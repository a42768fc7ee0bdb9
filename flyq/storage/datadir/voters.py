"""The `voters` file: the founding voters of the cluster that a data directory belongs to (RF21)."""

from __future__ import annotations

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import ConfigError, CorruptState
from flyq.storage.files.checked_file import read_checked, write_checked

VOTERS_FILE = "voters"
_KIND = b"FQVT"


class VoterSet(msgspec.Struct, frozen=True):
    """The founders' sorted broker ids.

    `growing_from` is set while `flyq admin cluster grow` converts the directory. `wanted` are the voters that it was
    asked for, until the running cluster has them.
    """

    voters: tuple[int, ...]
    growing_from: tuple[int, ...] = ()
    wanted: tuple[int, ...] = ()


def read_voters(fs: FileSystem, data_dir: str) -> VoterSet | None:
    """Return the stored voter set, or None if there is no file. Raises `CorruptState` or `OSError`."""
    path = f"{data_dir}/{VOTERS_FILE}"
    if not fs.exists(path):
        return None
    try:
        return msgspec.convert(read_checked(fs, path, _KIND), VoterSet)
    except (CorruptState, msgspec.ValidationError):
        raise CorruptState(f"{path} is damaged; copy it from another broker of this cluster") from None


def write_voters(fs: FileSystem, data_dir: str, voters: VoterSet) -> None:
    """Replace the file durably. Raises `OSError`."""
    write_checked(fs, f"{data_dir}/{VOTERS_FILE}", _KIND, msgspec.to_builtins(voters))


def check_not_growing(fs: FileSystem, data_dir: str) -> None:
    """Raise `ConfigError` if `cluster grow` has started to convert the directory but has not finished."""
    stored = read_voters(fs, data_dir)
    if stored is not None and stored.growing_from:
        raise ConfigError(f"`flyq admin cluster grow` has not finished converting {data_dir}; run it again")
