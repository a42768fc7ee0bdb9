"""`partition.meta` identifies a partition directory. A directory that cannot be identified is never used."""

from __future__ import annotations

import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, ForeignFolder
from flyq.model.ids import PartitionId, TopicPartition
from flyq.storage.files.checked_file import encode_checked, read_checked, write_checked

META_FILE = "partition.meta"
_KIND = b"FQPM"


class PartitionIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The cluster, topic and partition that a directory belongs to. A recreated topic has a new `topic_id`."""

    cluster_id: str
    topic_id: int
    topic: str
    partition: int
    created_ms: int = 0
    """The topic's creation time, or 0 if unknown. Distinguishes topics whose id was reused after a metadata loss."""

    @property
    def directory_name(self) -> str:
        """The default name of the partition's directory. The module `directory_names` has the other forms."""
        return f"{self.topic}-{self.partition}"

    @property
    def partition_id(self) -> PartitionId:
        """The topic id and partition number, used between brokers."""
        return tuple.__new__(PartitionId, (self.topic_id, self.partition))  # faster than the constructor

    @property
    def topic_partition(self) -> TopicPartition:
        """The topic name and partition number, used by clients."""
        return TopicPartition(self.topic, self.partition)


def encode_identity(identity: PartitionIdentity) -> bytes:
    """Return the contents of `partition.meta`."""
    return encode_checked(_KIND, msgspec.to_builtins(identity))


def write_identity(fs: FileSystem, directory: str, identity: PartitionIdentity) -> None:
    """Write `partition.meta` durably. Raises `OSError`."""
    write_checked(fs, f"{directory}/{META_FILE}", _KIND, msgspec.to_builtins(identity))


def read_identity(fs: FileSystem, directory: str) -> PartitionIdentity:
    """Read `partition.meta`. Raises `ForeignFolder` if it is missing or damaged."""
    path = f"{directory}/{META_FILE}"
    try:
        return msgspec.convert(read_checked(fs, path, _KIND), PartitionIdentity)
    except FileNotFoundError:
        raise ForeignFolder(f"{directory} has no {META_FILE}, so its partition is unknown") from None
    except (CorruptState, msgspec.ValidationError) as error:
        raise ForeignFolder(f"{directory} cannot be identified: {error}") from None


def check_identity(fs: FileSystem, directory: str, expected: PartitionIdentity) -> None:
    """Raise `ForeignFolder` unless the directory belongs to `expected`."""
    found = read_identity(fs, directory)
    if found != expected:
        raise ForeignFolder(
            f"{directory} belongs to cluster {found.cluster_id}, topic {found.topic} (id {found.topic_id}), partition "
            f"{found.partition}; expected cluster {expected.cluster_id}, topic {expected.topic} "
            f"(id {expected.topic_id}), partition {expected.partition}",
            {"folder": directory},
        )
