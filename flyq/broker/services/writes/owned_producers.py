"""Remembers who owns the producer ids in use, because checking an id's tag takes a keyed hash.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.broker.cluster.producer_owners import check_owner, ids_have_owners
from flyq.broker.services.served_partitions import Batches
from flyq.metadata.image.image import MetadataImage
from flyq.model.request import Peer

MAX_REMEMBERED_PRODUCERS = 50_000
"""Each takes about 100 bytes."""


class OwnedProducers:
    """The checks that have passed under one `MetadataImage.access_version`."""

    def __init__(self) -> None:
        self._version = -1
        self._ids_have_owners = True
        self._owners: dict[int, str] = {}

    def check(self, batches: Batches, peer: Peer, image: MetadataImage) -> None:
        """Raise `FencedProducer` unless the client owns every batch's producer id."""
        if image.access_version != self._version:
            self._version = image.access_version
            self._ids_have_owners = ids_have_owners(image)
            self._owners = {}
        if not self._ids_have_owners:
            return
        principal = peer.principal
        for batch in batches:
            producer_id = batch[1].producer_id
            if producer_id >= 0 and self._owners.get(producer_id) != principal:
                check_owner([batch], principal, image)
                if len(self._owners) >= MAX_REMEMBERED_PRODUCERS:
                    self._owners = {}
                self._owners[producer_id] = principal
