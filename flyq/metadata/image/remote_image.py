"""The metadata of tiered storage: the store's id, and the partitions' remote logs."""

from __future__ import annotations

import msgspec

from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteLog


class RemoteImage(msgspec.Struct, frozen=True):
    """It is kept outside `PartitionState`, so that an upload changes no topic and causes no work for replicas."""

    store_id: str = ""
    """The id in the store's marker, or empty before the first use (U1)."""
    logs: PersistentMap[PartitionId, RemoteLog] = PersistentMap()
    retired: PersistentMap[PartitionId, str] = PersistentMap()
    """The prefixes of the remote logs whose topic or tiering has ended, until the controller has emptied them (U9)."""
    retired_at: int = 0
    """The Raft index at which the tiering of a topic last ended."""
    holds_removals: bool = False
    """Whether the cluster may be a copy of another, which needs the same objects (U9)."""


NO_REMOTE = RemoteImage()
