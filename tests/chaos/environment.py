"""The chaos environment: three brokers, each with its own network namespace and disk, all removed afterwards.

Without root or `FLYQ_TEST_PRIVILEGED=1`, the brokers are ordinary local processes, and faults that need their own
network or disk are skipped.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.clusters.racks import with_follower_reads
from tests.support.network.netns import NetnsCluster, Network
from tests.support.programs.debian import install
from tests.support.storage.loop_disk import LoopDisk

DISK_MIB = 768
_PROGRAMS = {
    "ip": "iproute2",
    "tc": "iproute2",
    "iptables": "iptables",
    "nsenter": "util-linux",
    "mount": "mount",
    "umount": "mount",
}
"""The required programs, and the Debian package of each."""
_MKFS_PACKAGES = {"ext4": "e2fsprogs", "xfs": "xfsprogs"}


def why_unprivileged(file_system: str = "ext4") -> str:
    """Return why network namespaces and loop disks are unavailable, or "". Installs missing programs if possible."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1" or os.geteuid() != 0:
        return "network namespaces and loop devices need root and FLYQ_TEST_PRIVILEGED=1"
    programs = _PROGRAMS | {f"mkfs.{file_system}": _MKFS_PACKAGES[file_system]}
    for name, package in programs.items():
        if shutil.which(name) is None:
            install(package)
    missing = [name for name in programs if shutil.which(name) is None]
    return f"this machine has no {', '.join(missing)}" if missing else ""


class ChaosEnvironment:
    """A cluster with its `network` and its `disks` by broker id. Both exist only in privileged runs."""

    def __init__(self, cluster: ProcessCluster, network: Network | None, disks: dict[int, LoopDisk]) -> None:
        self.cluster = cluster
        self.network = network
        self.disks = disks

    def preserve_data(self) -> None:
        """Copy the data from the loop disks to the brokers' directories, before the disks are unmounted."""
        for node in self.cluster.nodes.values():
            if node.node_id in self.disks and node.data.exists():
                with contextlib.suppress(shutil.Error):  # Skip unreadable files.
                    shutil.copytree(node.data, node.directory / "data", dirs_exist_ok=True)


@contextlib.asynccontextmanager
async def open_environment(
    directory: Path,
    *,
    privileged: bool,
    settings: dict[str, str] | None = None,
    settings_of: Callable[[int], dict[str, str]] = lambda broker_id: {},
    racks: bool = False,
    file_system: str = "ext4",
) -> AsyncIterator[ChaosEnvironment]:
    """Yield a running cluster. Processes, namespaces, mounts and loop devices are always removed afterwards."""
    if not privileged:
        cluster = ProcessCluster(directory, settings=settings, kafka=True)
        for node in cluster.nodes.values():
            node.settings |= settings_of(node.node_id)
        async with with_follower_reads(cluster) if racks else cluster:
            yield ChaosEnvironment(cluster, None, {})
        return
    with contextlib.ExitStack() as stack, Network(3) as network, network.entered():
        cluster = NetnsCluster(directory, network, settings, kafka=True)
        disks = {}
        for node in cluster.nodes.values():
            node.settings |= settings_of(node.node_id)
            disks[node.node_id] = disk = LoopDisk(node.directory, DISK_MIB, file_system=file_system)
            stack.callback(disk.unmount)
            disk.mount()
            _move_data_to_disk(node, disk)
        async with with_follower_reads(cluster) if racks else cluster:
            yield ChaosEnvironment(cluster, network, disks)


def _move_data_to_disk(node: Node, disk: LoopDisk) -> None:
    """Move the data directory of a broker that has not started yet to `disk`."""
    data = disk.directory / "data"
    shutil.move(node.data, data)
    node.data = data
    node.settings["FLYQ_BROKER__DATA_DIR"] = str(data)
