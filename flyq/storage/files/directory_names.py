"""Names of partition directories.

A directory is named `<topic>-<partition>`. If that is too long, or differs only in case from an existing name, the
qualified name `<topic prefix>~<topic id>-<partition>` is used. Topic names cannot contain `~`, so the two forms never
collide.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from flyq.storage.files.identity import PartitionIdentity

NAME_MAX = 255
"""Maximum length of a file name on ext4, XFS and APFS."""
NEW_SUFFIX = ".new"
"""Marks a directory that is being created."""

_TOPIC_PREFIX_LENGTH = 200
_PARTITION = r"[A-Za-z0-9._-]+(~\d+)?-\d{1,9}"
PARTITION_NAME = re.compile(_PARTITION + r"\Z")
TEMPORARY_NAME = re.compile(_PARTITION + r"(\.\d+\.removed|\.removed|\.new)\Z")
"""Matches a directory that is being created or deleted."""


def qualified_name(identity: PartitionIdentity) -> str:
    """Return a name that is unique regardless of case and leaves room for any suffix."""
    return f"{identity.topic[:_TOPIC_PREFIX_LENGTH]}~{identity.topic_id}-{identity.partition}"


def choose_names(identities: Iterable[PartitionIdentity], existing: Iterable[str]) -> list[str]:
    """Return a directory name for each new partition, given the `existing` entries of the data directory."""
    exact = set(existing)
    folded = {name.lower() for name in exact}
    names = []
    for identity in identities:
        name, qualified = identity.directory_name, qualified_name(identity)
        collides = name not in exact and name.lower() in folded
        # If an interrupted creation left the qualified name, reuse it, so that a partition never has two directories.
        if qualified in exact or collides or len(name + NEW_SUFFIX) > NAME_MAX:
            name = qualified
        folded.add(name.lower())
        names.append(name)
    return names


def with_suffix(name: str, suffix: str) -> str:
    """Append `suffix` to a partition directory's name, shortening the topic if the result would be too long."""
    topic, dash, partition = name.rpartition("-")
    end = dash + partition + suffix
    return topic[: NAME_MAX - len(end)] + end


def removed_name(name: str, topic_id: int) -> str:
    """Return the name that a partition directory has while it is being deleted."""
    return with_suffix(name, f".{topic_id}.removed")
