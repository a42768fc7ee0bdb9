"""Directories for claims and pod volumes, with the layout, ownership and modes that the kubelet gives them."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from tests.support.kubernetes.api import Api, Object
from tests.support.kubernetes.pod_inputs import MissingError, PodInputs
from tests.support.kubernetes.pod_spec import Volume, quantity

DRIVER = "directories.flyq.test"


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # The container has just removed it.
        return 0


class Provisioner:
    """The default storage class. It creates a volume for each claim, and the real controller binds them."""

    def __init__(self, api: Api, directory: Path) -> None:
        self._api, self._directory = api, directory
        metadata = {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        fields = {"metadata": metadata, "provisioner": DRIVER, "allowVolumeExpansion": True}
        api.create("/apis/storage.k8s.io/v1/storageclasses", "standard", **fields)

    def provision(self, claims: list[Object]) -> None:
        for claim in claims:
            metadata, spec = claim["metadata"], claim["spec"]
            directory = self._directory / metadata["uid"]
            if directory.exists() or spec.get("storageClassName") != "standard":
                continue
            directory.mkdir(0o755, parents=True)
            (directory / "lost+found").mkdir(0o700)  # As on a new ext4 file system.
            volume = {
                "capacity": spec["resources"]["requests"],
                "accessModes": spec["accessModes"],
                "storageClassName": "standard",
                "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
                "csi": {"driver": DRIVER, "volumeHandle": metadata["uid"]},
            }
            self._api.create("persistentvolumes", f"pvc-{metadata['uid']}", spec=volume)


class PodVolumes:
    """The volumes of one pod. After `mount`, `paths` has the directory of each."""

    def __init__(self, pod: PodInputs, directory: Path, claims: Path) -> None:
        self.paths: dict[str, Path] = {}
        self.read_only: set[str] = set()
        self._pod, self._directory, self._claims = pod, directory, claims
        self._written: dict[str, dict[str, tuple[bytes, int]]] = {}
        self._versions = itertools.count()

    def mount(self) -> None:
        """Prepare the volumes, and update the files that changed since the last call. Raises `MissingError`."""
        for volume in self._pod.spec.volumes:
            if not (volume.persistent_volume_claim or volume.empty_dir):
                self._project(volume)
            elif volume.name not in self.paths:
                self.paths[volume.name] = self._writable(volume)
            elif volume.empty_dir and (limit := volume.empty_dir.size_limit):
                used = sum(map(_size, self.paths[volume.name].rglob("*")))
                assert used <= quantity(limit), f"volume {volume.name} exceeds its limit of {limit}"

    def _writable(self, volume: Volume) -> Path:
        security = self._pod.spec.security_context
        if source := volume.persistent_volume_claim:
            claim = self._pod.api.get(f"namespaces/{self._pod.namespace}/persistentvolumeclaims/{source.claim_name}")
            if claim is None:
                raise MissingError(source.claim_name)
            path = self._claims / claim["metadata"]["uid"]
        else:
            path = self._directory / volume.name
            path.mkdir(parents=True)
            path.chmod(0o777)
        if security.fs_group_change_policy == "Always" or path.stat().st_gid != security.fs_group:
            self._give_to_group(path, 0o660)
        return path

    def _project(self, volume: Volume) -> None:
        """Write the files into a new directory and switch a symbolic link to it, so that they change together."""
        mode = (volume.projected or volume.secret or volume.config_map or volume.downward_api).default_mode
        files = {}
        for source in volume.projected.sources if volume.projected else [volume]:
            files |= self._pod.files(source, mode)
        if files == self._written.get(volume.name):
            return
        root = self._directory / volume.name
        version = root / f"..{next(self._versions)}"
        version.mkdir(parents=True)
        for name, (content, mode) in files.items():
            (version / name).parent.mkdir(parents=True, exist_ok=True)
            (version / name).write_bytes(content)
            (version / name).chmod(mode)
        self._give_to_group(root, 0o440)
        (root / "..new").symlink_to(version.name)
        (root / "..new").replace(root / "..data")
        for entry in version.iterdir():
            if not (root / entry.name).is_symlink():
                (root / entry.name).symlink_to(f"..data/{entry.name}")
        self._written[volume.name], self.paths[volume.name] = files, root
        self.read_only.add(volume.name)

    def _give_to_group(self, root: Path, bits: int) -> None:
        if (group := self._pod.spec.security_context.fs_group) is not None:
            for path in (root, *root.rglob("*")):
                if not path.is_symlink():
                    os.chown(path, -1, group)
                    path.chmod(path.stat().st_mode | bits | (0o2110 if path.is_dir() else 0))
