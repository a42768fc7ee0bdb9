"""The `lineage` file, with which a backup distinguishes a data directory from its copies.

Each start adds a random name, so a copy and its original differ once either has started. The file also notes where the
directory was, which often shows which of them is the copy.
"""

from __future__ import annotations

import hashlib
import logging
import secrets

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.messages.backup import Lineage
from flyq.storage.files.checked_file import read_checked, write_checked

_log = logging.getLogger("flyq.broker")

LINEAGE_FILE = "lineage"
_KIND = b"FQLN"
_MAX_STARTS = 1000


class _Stored(msgspec.Struct):
    directory_id: str
    inode: str
    created_ms: int = -1
    volume_id: str = ""
    copies: int = 0
    starts: list[str] = []


def record_start(fs: FileSystem, data_dir: str, broker_id: int, volume_id: str, *, is_new: bool) -> Lineage | None:
    """Add this start, and return the lineage. Return None if it is unknown, which makes a backup expire less.

    `volume_id` is empty, or a name of the volume that no copy has. Blocks, and needs the directory's lock.
    """
    path = f"{data_dir}/{LINEAGE_FILE}"
    try:
        device, number, created_ms = fs.file_identity(data_dir)
        # The mount is ignored, because systemd and container runtimes make a new one for each start.
        boot, inode = fs.boot_identity(data_dir).partition(":")[0], str(number)
        place = hashlib.sha256((volume_id or f"{boot} {device} {inode} {created_ms}").encode()).hexdigest()
        try:
            stored = msgspec.convert(read_checked(fs, path, _KIND), _Stored)
        except FileNotFoundError:  # copies that were made before an upgrade must get the same id
            stored = _Stored(secrets.token_hex(8) if is_new else f"broker-{broker_id}", inode)
        except (CorruptState, msgspec.ValidationError):
            _log.warning("%s is damaged and was ignored", path)
            stored = _Stored(secrets.token_hex(8), inode)
        if volume_id and stored.volume_id:
            stored.copies += volume_id != stored.volume_id
        else:  # a reboot can change the device number, and the roots of all volumes have the same inode number
            has_times = min(created_ms, stored.created_ms) > 0
            stored.copies += inode != stored.inode or (has_times and created_ms != stored.created_ms)
        stored.inode, stored.created_ms, stored.volume_id = inode, created_ms, volume_id or stored.volume_id
        stored.starts = [secrets.token_hex(8), *stored.starts][:_MAX_STARTS]
        write_checked(fs, path, _KIND, msgspec.to_builtins(stored))
    except OSError as error:  # a broker with a full disk must still start (S7)
        _log.warning("%s cannot be updated: %s", path, error)
        return None
    return Lineage(stored.directory_id, place[:32], stored.starts, stored.copies)
