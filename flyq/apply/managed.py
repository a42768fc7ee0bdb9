"""Which of a cluster's entries `apply` manages, and may therefore prune (M15). No I/O."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Set

from msgspec.structs import astuple

from flyq.apply.file import DesiredState
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.messages.managed import KEY_BYTES
from flyq.model.security import Acl
from flyq.model.settings.retention_changes import RETENTION_KEYS

Entry = tuple[str, object]
"""A section and a name or ACL. A topic's retention setting is `("configs", (topic, key))`."""
_ENTRY_BYTES = 6
"""The start of a key identifies the entry, and the rest its owner."""


class Managed:
    """Relates the keys that a cluster stores to its entries, and contains those of `owner`.

    `user_times` holds each user's creation time.
    """

    def __init__(
        self, cluster: ClusterMetadata, user_times: Mapping[str, int], stored: Set[bytes], owner: str = ""
    ) -> None:
        self._stored = stored
        suffix = _digest(owner)[_ENTRY_BYTES:KEY_BYTES]
        self._keys = {
            entry: _digest([entry[0], *identity])[:_ENTRY_BYTES] + suffix
            for entry, identity in _identities(cluster, user_times)
        }

    def __contains__(self, entry: object) -> bool:
        return isinstance(entry, tuple) and self._keys.get(entry) in self._stored

    def missing_keys(self, desired: DesiredState) -> list[bytes]:
        """Return the keys that are not stored yet, of the file's entries that exist."""
        return sorted({self._keys[entry] for entry in _listed(desired) if entry in self._keys} - self._stored)

    def stale_keys(self, desired: DesiredState) -> list[bytes]:
        """Return the stored keys whose entries no longer exist, or pass from another owner to this file's."""
        listed = {self._keys[entry] for entry in _listed(desired) if entry in self._keys}
        unlisted = {key[:_ENTRY_BYTES] for key in self._keys.values() if key not in listed}
        return sorted(key for key in self._stored - listed if key[:_ENTRY_BYTES] not in unlisted)


def _digest(value: object) -> bytes:
    return hashlib.sha256(json.dumps(value).encode()).digest()


def _identities(cluster: ClusterMetadata, user_times: Mapping[str, int]) -> Iterator[tuple[Entry, tuple[object, ...]]]:
    """Yield each entry with the values that identify it. Clusters store their hashes, so they must not change."""
    for key, value in cluster.configs.items():
        yield ("defaults", key), (key, value)
    for topic in cluster.topics:
        yield ("topics", topic.name), (topic.topic_id,)
        for key in topic.configs.keys() & RETENTION_KEYS:
            yield ("configs", (topic.name, key)), (topic.topic_id, key, topic.configs[key])
    for user in cluster.users:
        yield ("users", user.name), (user.name, user_times.get(user.name))
    for acl in cluster.acls:
        yield ("acls", Acl(*astuple(acl))), astuple(acl)
    for quota in cluster.quotas:
        yield ("quotas", quota.subject), (quota.subject,)


def _listed(desired: DesiredState) -> Iterator[Entry]:
    for section in desired.sections - {"schemas"}:
        yield from ((section, name) for name in getattr(desired, section))
    for name, topic in desired.topics.items():
        yield from (("configs", (name, key)) for key in topic.configs)
