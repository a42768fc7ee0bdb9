"""Keeps a broker on a copied disk from removing objects, which the original cluster may still need (U9)."""

from __future__ import annotations

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.messages.backup import Lineage
from flyq.storage.files.checked_file import read_checked, write_checked

ACCEPT_COPY_FILE = "remote.accept-copy"
ACCEPTED_LINEAGE_FILE = "remote-lineage"
_KIND = b"FQRL"


def removal_obstacle(
    fs: FileSystem, data_dir: str, lineage: Lineage | None, *, has_objects: bool, is_held: bool
) -> tuple[str, bool]:
    """Return why this broker must not remove objects, or an empty string, and the new value of `is_held`.

    `is_held` says that a broker of the cluster has found a copy. A copy is accepted if the cluster has no objects to
    share, or if `ACCEPT_COPY_FILE` exists. That file is then removed, so that it does not accept the next copy.
    Blocks, and needs the directory's lock.
    """
    if lineage is None:
        return f"{data_dir}/lineage could not be updated, so the directory may be a copy; restart the broker", is_held
    path, accept = f"{data_dir}/{ACCEPTED_LINEAGE_FILE}", f"{data_dir}/{ACCEPT_COPY_FILE}"
    current = [lineage.directory_id, lineage.copies]
    try:
        try:
            accepted = read_checked(fs, path, _KIND)
        except FileNotFoundError:
            accepted = [lineage.directory_id, 0]
        except CorruptState:
            accepted = None
        if fs.exists(accept) or (accepted != current and not has_objects and not is_held):
            write_checked(fs, path, _KIND, current)
            fs.unlink(accept)
            fs.sync_dir(data_dir)
        elif accepted != current or is_held:
            subject = data_dir if accepted != current else "another broker's data directory"
            return (
                f"{subject} may be a copy, whose original still needs them; if no other cluster runs on copies of "
                f"these disks, create the file {accept}"
            ), True
    except OSError as error:
        return f"{path} cannot be updated: {error}", is_held
    return "", False
