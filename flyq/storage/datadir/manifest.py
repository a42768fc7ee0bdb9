"""The list of partitions that this broker stores (B1).

An entry is added after its directory is durable and before the first append, and is removed before the directory is
deleted. A listed partition must therefore have a directory. If the directory is missing, that is reported as damage,
and no empty log is created in its place.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, PartitionOffline
from flyq.model.ids import PartitionId
from flyq.storage.files.checked_file import read_checked, write_checked
from flyq.storage.files.identity import PartitionIdentity

MANIFEST_FILE = "manifest"
REBUILD_FILE = "manifest.rebuild"
"""Created by an operator to have the manifest rebuilt from the existing partition directories."""
_KIND = b"FQMF"


class Manifest:
    """The manifest, cached in memory. Not thread-safe: `LogManager` serializes calls. Methods raise `OSError`."""

    def __init__(self, fs: FileSystem, data_dir: str, topic_names: Mapping[PartitionId, str]) -> None:
        self._fs = fs
        self._path = f"{data_dir}/{MANIFEST_FILE}"
        self._topic_names = dict(topic_names)

    @classmethod
    def create(cls, fs: FileSystem, data_dir: str, topic_names: Mapping[PartitionId, str]) -> Manifest:
        """Write a new manifest. `topic_names` maps each partition to be listed to its topic's name."""
        manifest = cls(fs, data_dir, topic_names)
        manifest._write(manifest._topic_names)
        return manifest

    @classmethod
    def load(cls, fs: FileSystem, data_dir: str) -> Manifest:
        """Read the manifest. Raises `CorruptState`, with repair instructions, if it is missing or damaged."""
        path = f"{data_dir}/{MANIFEST_FILE}"
        try:
            topic_names = _parse(read_checked(fs, path, _KIND), path)
        except FileNotFoundError:
            raise CorruptState(f"{path} is missing; {_ADVICE.format(data_dir=data_dir)}") from None
        except CorruptState as error:
            raise CorruptState(f"{error.message}; {_ADVICE.format(data_dir=data_dir)}") from None
        return cls(fs, data_dir, topic_names)

    def __contains__(self, partition: PartitionId) -> bool:
        return partition in self._topic_names

    def __iter__(self) -> Iterator[PartitionId]:
        return iter(sorted(self._topic_names))

    def __len__(self) -> int:
        return len(self._topic_names)

    def topic(self, partition: PartitionId) -> str:
        """Return the topic name of a partition in the manifest."""
        return self._topic_names[partition]

    def check_new(self, identity: PartitionIdentity) -> None:
        """Raise `PartitionOffline` if the partition is already listed. Call this before creating its log."""
        if identity.partition_id in self._topic_names:
            raise PartitionOffline(
                f"partition {identity.topic_partition} already exists on this broker; its log is open, damaged or "
                "missing, and will not be replaced with an empty one"
            )

    def add(self, partitions: Mapping[PartitionId, str]) -> None:
        """Durably add partitions, given as id to topic name. Their directories must already be durable."""
        self._write(self._topic_names | dict(partitions))

    def remove(self, partitions: Iterable[PartitionId]) -> None:
        """Durably remove partitions. Call this before removing their directories."""
        removed = set(partitions)
        if removed & self._topic_names.keys():
            self._write(
                {partition: topic for partition, topic in self._topic_names.items() if partition not in removed}
            )

    def _write(self, topic_names: dict[PartitionId, str]) -> None:
        content = [[topic, topic_id, number] for (topic_id, number), topic in sorted(topic_names.items())]
        write_checked(self._fs, self._path, _KIND, content)
        self._topic_names = topic_names


_ADVICE = (
    "restore it from a backup. Without one: create the empty file {data_dir}/"
    + REBUILD_FILE
    + " and restart; the manifest is then rebuilt from the existing directories, and missing partitions will not be"
    " detected"
)


def _parse(content: Any, path: str) -> dict[PartitionId, str]:
    try:
        topic_names = {PartitionId(topic_id, number): topic for topic, topic_id, number in content}
    except (TypeError, ValueError):
        raise CorruptState(f"{path} does not contain a valid partition list") from None
    if any(
        type(t) is not str or type(p.topic_id) is not int or type(p.partition) is not int
        for p, t in topic_names.items()
    ):
        raise CorruptState(f"{path} does not contain a valid partition list")
    return topic_names
