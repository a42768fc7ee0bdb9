"""Keeps a broker on a copied disk from removing objects, which the original cluster may still need (U9)."""

from __future__ import annotations

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.messages.backup import Lineage
from flyq.storage.files.checked_file import read_checked, write_checked

ACCEPT_COPY_FILE = "remote.accept-copy"
ACCEPTED_LINEAGE_FILE = "remote-lineage"
_KIND = b"FQRL"


def removal_obstacle(fs: FileSystem, data_dir: str, lineage: Lineage | None, *, has_objects: bool) -> str:
    """Return why this broker must not remove objects, or an empty string. Blocks, and needs the directory's lock.

    A copy is accepted if the cluster has no objects to share, or if `ACCEPT_COPY_FILE` exists. That file is then
    removed, so that it does not accept the next copy.
    """
    if lineage is None:
        return f"{data_dir}/lineage could not be updated, so the directory may be a copy; restart the broker"
    path, accept = f"{data_dir}/{ACCEPTED_LINEAGE_FILE}", f"{data_dir}/{ACCEPT_COPY_FILE}"
    current = [lineage.directory_id, lineage.copies]
    try:
        try:
            accepted = read_checked(fs, path, _KIND)
        except FileNotFoundError:
            accepted = [lineage.directory_id, 0]
        except CorruptState:
            accepted = None
        if fs.exists(accept) or (accepted != current and not has_objects):
            write_checked(fs, path, _KIND, current)
            fs.unlink(accept)
            fs.sync_dir(data_dir)
        elif accepted != current:
            return (
                f"{data_dir} may be a copy, whose original still needs them; if no other cluster runs on copies of "
                f"these disks, create the file {accept}"
            )
    except OSError as error:
        return f"{path} cannot be updated: {error}"
    return ""
