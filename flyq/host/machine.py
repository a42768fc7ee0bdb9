"""Facts about the machine or container that a process runs in."""

from __future__ import annotations

import os
import socket

from flyq.host.process import mounts


def canonical_host_name() -> str:
    """Return this machine's fully qualified name. May block on DNS."""
    return socket.getfqdn()


def is_mount(path: str) -> bool:
    """Return whether a directory is mounted at `path`, as a container's volume is."""
    return has_own_device(path) or (os.path.isdir(path) and path in mounts())


def has_own_device(path: str) -> bool:
    """Return whether `path` is on another file system than its parent. A bind mount may be on the same one."""
    return os.path.ismount(path)


def unwritable_directory(path: str) -> str | None:
    """Return the directory that keeps this user from writing to `path` or creating it, or None if there is none."""
    path = os.path.abspath(path)
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return None if os.access(path, os.W_OK | os.X_OK) else path
