"""Tell whether other brokers have restarted since a replica last agreed with its leader (F8).

A disk can return to an earlier state only while its broker is down. If no broker has restarted, the leader therefore
has every acknowledged record, and a follower may truncate whatever the leader lacks.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from flyq.metadata.image.image import BrokerState, MetadataImage, PartitionState
from flyq.model.ids import PartitionId
from flyq.storage.datadir.peer_digests import DIGEST_SIZE, NO_MATCH, NOT_RECORDED


class PeerRestarts:
    """A digest of the other brokers' incarnations for each partition. The driver stores them while `unsaved`."""

    def __init__(self, me: int) -> None:
        self.digests: dict[PartitionId, bytes] = {}
        self.unsaved = True
        self._me = me
        self._brokers: Mapping[int, BrokerState] = {}
        self._computed: dict[tuple[int, ...], bytes] = {}
        """The digests for `_brokers`, by the ids that they cover. A failover needs one for every partition."""

    def occurred(self, image: MetadataImage, state: PartitionState, min_insync: int) -> bool | None:
        """Return whether a broker has restarted since the last `accept`, or None if nothing is recorded."""
        digest = self.digests.get(state.id, NOT_RECORDED)
        return None if digest == NOT_RECORDED else digest != self._digest(image, state, min_insync)

    def accept(self, image: MetadataImage, state: PartitionState, min_insync: int) -> None:
        """Record that no restart so far can have lost a record that the local replica holds."""
        self._set(state.id, self._digest(image, state, min_insync))

    def assume(self, partition: PartitionId) -> None:
        """Behave as after a restart, until the next `accept`."""
        self._set(partition, NO_MATCH)

    def forget(self, partition: PartitionId) -> None:
        """Drop the digest of a deleted replica."""
        self.digests.pop(partition, None)

    def _set(self, partition: PartitionId, digest: bytes) -> None:
        if self.digests.get(partition) != digest:
            self.digests[partition], self.unsaved = digest, True

    def _digest(self, image: MetadataImage, state: PartitionState, min_insync: int) -> bytes:
        if image.brokers is not self._brokers:
            self._brokers, self._computed = image.brokers, {}
        # If one replica can acknowledge alone, it is enough that any voter forgets that the others left the ISR.
        if min_insync == 1:
            ids = tuple(image.brokers)
        else:
            ids = (*state.replicas, *dict(state.removed)) if state.removed else state.replicas
        if (digest := self._computed.get(ids)) is None:
            peers = [image.brokers[key] for key in sorted(set(ids)) if key != self._me and key in image.brokers]
            content = b"".join(b"%d %d %b" % (peer.broker_id, peer.incarnation, peer.nonce) for peer in peers)
            digest = self._computed[ids] = hashlib.blake2b(content, digest_size=DIGEST_SIZE).digest()
        return digest
