"""Decides when a fetch response must wait until its locks are stored, and for how long (Q3). No I/O."""

from __future__ import annotations

from typing import NamedTuple

from flyq.groups.share.partition import SharePartition
from flyq.metadata.image.image import MetadataImage
from flyq.model.ids import PartitionId
from flyq.replica.liveness.preferred import can_elect_preferred


def expects_new_leader(image: MetadataImage, partition: PartitionId) -> bool:
    """Whether a move or a preferred election can replace the leader at any time, which gets no notice of either."""
    state = image.partition(partition)
    return state is not None and (state.reassignment is not None or can_elect_preferred(image, state))


class UnstoredLocks(NamedTuple):
    """Locks that checkpoint `seq` of `share` is the first to contain."""

    share: SharePartition
    seq: int

    def outcome(self, image: MetadataImage) -> bool | None:
        """Return True if the locks are stored, False if they no longer can be, and otherwise None."""
        share = self.share
        if share.stored_seq >= self.seq:
            return True
        group = None if image.groups is None else image.groups.group(share.key[0])
        entry = None if group is None else group.offsets.get(share.key[1:])
        state = image.partition(PartitionId(*share.key[1:]))
        if entry is None or state is None or entry.index != share.origin:
            return False
        # The election may be applied together with the checkpoint, before the driver learns its outcome.
        if entry.leader_epoch == share.leader_epoch and entry.seq >= self.seq:
            return True
        return None if state.leader_epoch == share.leader_epoch else False
