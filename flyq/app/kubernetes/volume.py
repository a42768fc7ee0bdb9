"""The files on a pod's volume. The functions block, and raise `FlyqError`.

VOLUME/new/disk-id            a random id, written before the disk is recorded in the cluster Secret
VOLUME/data                   `new`, renamed once it is complete; a broker only ever runs here
VOLUME/data/kubernetes.json   the `Volume` (0600)
VOLUME/data/claim.json        the UID of the volume's claim; see `flyq.app.kubernetes.claim`
VOLUME/data/raft.old.N        metadata that the cluster has continued without
VOLUME/recover.json           a request of `flyq kubernetes recover`; see `flyq.app.kubernetes.forced`
VOLUME/rack                   the rack last read from a node, for a start without the Kubernetes API
VOLUME/removed-ID             the data directory of a broker that a scale-down removed
"""

from __future__ import annotations

import secrets

import msgspec

from flyq.app.kubernetes.pod import Pod
from flyq.app.kubernetes.state import Volume, check_volume
from flyq.host.filesystem import FileSystem, write_durably
from flyq.host.os_filesystem import write_private
from flyq.model.errors import CorruptState
from flyq.raft.store import offline
from flyq.raft.store.member_store import MemberStore
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE
from flyq.storage.datadir.voters import VoterSet, write_voters

_VOLUME_FILE = "kubernetes.json"


def read_volume(fs: FileSystem, pod: Pod) -> Volume | None:
    """Return the volume's broker, or None if the volume is empty."""
    path = f"{pod.data_dir}/{_VOLUME_FILE}"
    with translate_os_errors(f"reading {path}", pod.data_dir):
        if not fs.exists(pod.data_dir) or not fs.list_dir(pod.data_dir):
            return None
        try:
            volume = msgspec.json.decode(fs.read_bytes(path), type=Volume)
        except (FileNotFoundError, msgspec.DecodeError):
            raise CorruptState(
                f"{pod.data_dir} has data but no valid {_VOLUME_FILE}; restore that file, or replace the volume of "
                f"{pod.name} if the other brokers have its data"
            ) from None
    check_volume(pod, volume)
    return volume


def disk_id(fs: FileSystem, pod: Pod) -> bytes:
    """Return the id of an empty volume. It survives a restart, so the pod can recognize its id in the Secret."""
    root = pod.release.volume
    path = f"{root}/new/disk-id"
    with translate_os_errors(f"writing {path}", root):
        fs.make_dirs(f"{root}/new")
        if not fs.exists(path):
            write_durably(fs, path, secrets.token_hex(16).encode())
        fs.sync_dir(f"{root}/new")
        fs.sync_dir(root)
        return fs.read_bytes(path)


def write_volume(fs: FileSystem, pod: Pod, volume: Volume) -> None:
    """Create the data directory atomically. An interrupted call can be repeated."""
    root = pod.release.volume
    staging_dir = f"{root}/new"
    with translate_os_errors(f"writing {pod.data_dir}", root):
        fs.make_dirs(staging_dir)
        fs.remove_tree(f"{staging_dir}/raft")
        fs.unlink(f"{staging_dir}/{_VOLUME_FILE}")
        if pod.is_founder and not (volume.replacement or volume.cluster.current_voters):
            MemberStore(fs, f"{staging_dir}/raft", volume.cluster.cluster_id, volume.broker_id).initialise()
        write_voters(fs, staging_dir, VoterSet(pod.release.founder_ids))
        write_private(f"{staging_dir}/{_VOLUME_FILE}", msgspec.json.encode(volume))
        fs.sync_dir(staging_dir)
        fs.rename(staging_dir, pod.data_dir)
        fs.sync_dir(root)


def update_volume(fs: FileSystem, pod: Pod, volume: Volume) -> None:
    path = f"{pod.data_dir}/{_VOLUME_FILE}"
    with translate_os_errors(f"writing {path}", pod.data_dir):
        fs.unlink(f"{path}.tmp")
        write_private(f"{path}.tmp", msgspec.json.encode(volume))
        fs.rename(f"{path}.tmp", path)
        fs.sync_dir(pod.data_dir)


def set_aside(fs: FileSystem, pod: Pod, volume: Volume) -> str:
    """Rename a removed broker's data directory, and return its new path."""
    target = f"{pod.release.volume}/removed-{volume.broker_id}"
    with translate_os_errors(f"renaming {pod.data_dir}", pod.release.volume):
        fs.rename(pod.data_dir, target)
        fs.sync_dir(pod.release.volume)
    return target


def set_metadata_aside(fs: FileSystem, pod: Pod) -> None:
    """Make the broker fetch the cluster's metadata, even if that is older than its own."""
    with translate_os_errors(f"renaming {pod.data_dir}/raft", pod.data_dir):
        write_durably(fs, f"{pod.data_dir}/{ACCEPT_OLDER_FILE}", b"")
        if fs.exists(f"{pod.data_dir}/raft"):
            offline.set_aside(fs, f"{pod.data_dir}/raft")


def read_rack(fs: FileSystem, pod: Pod) -> str | None:
    path = f"{pod.release.volume}/rack"
    with translate_os_errors(f"reading {path}", pod.release.volume):
        return fs.read_bytes(path).decode(errors="replace") if fs.exists(path) else None


def write_rack(fs: FileSystem, pod: Pod, rack: str) -> None:
    path = f"{pod.release.volume}/rack"
    with translate_os_errors(f"writing {path}", pod.release.volume):
        write_durably(fs, path, rack.encode())
