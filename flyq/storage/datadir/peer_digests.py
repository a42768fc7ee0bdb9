"""The `peer-digests` file: for each partition, the incarnations of other brokers that its log is known to agree with.

An outdated or damaged file only makes a follower keep records that it could have truncated (F8).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.storage.files.checked_file import read_checked, write_checked

PEER_DIGESTS_FILE = "peer-digests"
DIGEST_SIZE = 8
NOT_RECORDED = bytes(DIGEST_SIZE)
"""The digest of a log that was last used by a release without this file."""
NO_MATCH = b"\xff" * DIGEST_SIZE
"""A digest that differs from every real one."""
_KIND = b"FQPD"
_ENTRY = struct.Struct(f">qi{DIGEST_SIZE}s")


def read_peer_digests(fs: FileSystem, data_dir: str, partitions: Iterable[PartitionId]) -> dict[PartitionId, bytes]:
    """Return the digest of each of `partitions`."""
    try:
        entries = _ENTRY.iter_unpack(read_checked(fs, f"{data_dir}/{PEER_DIGESTS_FILE}", _KIND))
        stored = {(topic_id, number): digest for topic_id, number, digest in entries}
    except FileNotFoundError:
        return dict.fromkeys(partitions, NOT_RECORDED)
    except (OSError, CorruptState, TypeError, struct.error):
        stored = {}
    return {partition: stored.get(partition, NO_MATCH) for partition in partitions}


def write_peer_digests(fs: FileSystem, data_dir: str, digests: Mapping[PartitionId, bytes]) -> None:
    """Replace the file durably. Raises `OSError`."""
    content = b"".join(_ENTRY.pack(*partition, digest) for partition, digest in digests.items())
    write_checked(fs, f"{data_dir}/{PEER_DIGESTS_FILE}", _KIND, content)
