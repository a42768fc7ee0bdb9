"""Recovery from the loss of a majority of the voters (V9). The functions block, and raise `FlyqError`.

A recovery needs a stopped broker, but a command can run only in a container whose broker runs. The command therefore
leaves a request on the volume, and the pod restarts its container and executes the request.
"""

from __future__ import annotations

import logging

import msgspec

from flyq.app.kubernetes.pod import Pod
from flyq.app.kubernetes.volume import set_metadata_aside
from flyq.host.filesystem import FileSystem, write_durably
from flyq.raft.store.member_store import SUPERSEDED_FILE
from flyq.storage.datadir.directory import translate_os_errors

_log = logging.getLogger("flyq.broker")


class Request(msgspec.Struct, frozen=True):
    """`pod` is the pod's UID, so that a request in a restored snapshot has no effect."""

    pod: str
    lost: list[int]


def write_request(fs: FileSystem, pod: Pod, lost: list[int]) -> None:
    with translate_os_errors(f"writing {_path(pod)}", pod.release.volume):
        write_durably(fs, _path(pod), msgspec.json.encode(Request(pod.uid, lost)))


def read_request(fs: FileSystem, pod: Pod) -> Request | None:
    with translate_os_errors(f"reading {_path(pod)}", pod.release.volume):
        try:
            request = msgspec.json.decode(fs.read_bytes(_path(pod)), type=Request)
        except (FileNotFoundError, msgspec.DecodeError):
            return None
    return request if request.pod == pod.uid else None


def remove_request(fs: FileSystem, pod: Pod) -> None:
    with translate_os_errors(f"removing {_path(pod)}", pod.release.volume):
        fs.unlink(_path(pod))
        fs.sync_dir(pod.release.volume)


def rejoin_if_superseded(fs: FileSystem, pod: Pod) -> None:
    """Set the metadata aside if the broker has stopped because the cluster was recovered from another one."""
    if fs.exists(f"{pod.data_dir}/raft/{SUPERSEDED_FILE}"):
        set_metadata_aside(fs, pod)
        _log.warning("the cluster has continued without this broker's metadata, which is now in raft.old.*; rejoining")


def _path(pod: Pod) -> str:
    return f"{pod.release.volume}/recover.json"
