"""The chaos environment: three brokers, each with its own network namespace and disk, all removed afterwards.

Without root or `FLYQ_TEST_PRIVILEGED=1`, the brokers are ordinary local processes, and faults that need their own
network or disk are skipped.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from tests.support.cluster import Node, ProcessCluster
from tests.support.debian import install
from tests.support.loop_disk import LoopDisk
from tests.support.netns import NetnsCluster, Network

DISK_MIB = 768
_PROGRAMS = {
    "ip": "iproute2",
    "tc": "iproute2",
    "iptables": "iptables",
    "nsenter": "util-linux",
    "mkfs.ext4": "e2fsprogs",
    "mount": "mount",
    "umount": "mount",
}
"""And Debian's packages that have them."""


def why_unprivileged() -> str:
    """What is missing for hosts and disks of their own; empty = nothing. Programs are installed where that can be."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1" or os.geteuid() != 0:
        return "networks and disks of their own need root and FLYQ_TEST_PRIVILEGED=1"
    for name, package in _PROGRAMS.items():
        if shutil.which(name) is None:
            install(package)
    missing = [name for name in _PROGRAMS if shutil.which(name) is None]
    return f"this machine has no {', '.join(missing)}" if missing else ""


class Ground:
    """`network` and `disks` (by broker) are there with privileges only."""

    def __init__(self, cluster: ProcessCluster, network: Network | None, disks: dict[int, LoopDisk]) -> None:
        self.cluster = cluster
        self.network = network
        self.disks = disks

    def keep(self) -> None:
        """Copy what lies on disks that are about to go into the brokers' folders."""
        for node in self.cluster.nodes.values():
            if node.node_id in self.disks and node.data.exists():
                with contextlib.suppress(shutil.Error):  # what cannot be read stays away
                    shutil.copytree(node.data, node.directory / "data", dirs_exist_ok=True)


@contextlib.asynccontextmanager
async def open_ground(directory: Path, *, privileged: bool) -> AsyncIterator[Ground]:
    """All brokers serve. Whatever happens, processes, namespaces, mounts and loop devices are gone afterwards."""
    if not privileged:
        async with ProcessCluster(directory, kafka=True) as cluster:
            yield Ground(cluster, None, {})
        return
    with contextlib.ExitStack() as left, Network(3) as network, network.entered():
        cluster = NetnsCluster(directory, network, kafka=True)
        disks = {}
        for node in cluster.nodes.values():
            disks[node.node_id] = disk = LoopDisk(node.directory, DISK_MIB)
            left.callback(disk.unmount)
            disk.mount()
            _move(node, disk)
        async with cluster:
            yield Ground(cluster, network, disks)


def _move(node: Node, disk: LoopDisk) -> None:
    """A broker that has not started yet will have its data there."""
    data = disk.directory / "data"
    shutil.move(node.data, data)
    node.data = data
    node.settings["FLYQ_BROKER__DATA_DIR"] = str(data)
